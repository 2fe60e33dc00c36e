//! Links between meshes. `tests/stacks/test_links.py` has the cases that need real networks.

mod bulk;
mod calls;
mod chaos;
mod faulty_peer;
mod operation;
mod outages;
mod relay;
mod restarts;
mod routes;
mod site;
mod takeover;
mod trust;
