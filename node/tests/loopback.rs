//! The built program, and whole meshes on loopback. The tests share one executable, so that the product is linked once.

#[path = "support/matrix.rs"]
mod matrix;
#[path = "support/seed.rs"]
mod seed;
#[path = "support/wait.rs"]
mod wait;

mod admin;
mod administration;
mod cli;
mod data_plane;
mod mesh;
