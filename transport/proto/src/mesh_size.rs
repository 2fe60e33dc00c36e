//! The size of a mesh, and how timings grow with it.

/// Maximum number of nodes in a mesh.
pub const MEMBER_LIMIT: usize = 2_000;
/// Timings are the same for all meshes up to this size. It is also the limit of nodes before protocol version 5.
pub const BASE_MESH_SIZE: usize = 500;

/// Work that involves all members may take this many times longer, so that a node's peak load does not grow with the mesh.
pub fn size_factor(members: usize) -> u32 {
    u32::try_from(members.clamp(1, MEMBER_LIMIT).div_ceil(BASE_MESH_SIZE)).unwrap_or(1)
}
