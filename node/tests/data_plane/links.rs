//! Links between meshes. `tests/stacks/test_links.py` has the cases that need real networks.

mod calls;
mod faulty_peer;
mod routes;
mod site;
mod trust;
