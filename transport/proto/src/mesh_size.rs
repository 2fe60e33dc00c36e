//! The size of a mesh, and how timings grow with it.

/// Maximum number of nodes in a mesh.
pub const MEMBER_LIMIT: usize = 2_000;
/// Timings are the same for all meshes up to this size. It is also the limit of nodes before protocol version 5.
pub const BASE_MESH_SIZE: usize = 500;

/// The factor by which work that involves all members may take longer: 1 for each `BASE_MESH_SIZE` members, rounded up. It
/// keeps a node's peak load from growing with the mesh.
pub fn size_factor(members: usize) -> u32 {
    u32::try_from(members.clamp(1, MEMBER_LIMIT).div_ceil(BASE_MESH_SIZE)).unwrap_or(1)
}
