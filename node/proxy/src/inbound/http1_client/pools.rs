//! Keeps idle connections from blocking an application.
//!
//! Each shard, and each source address, has its own idle connections. A server with a thread for each connection accepts no further
//! connection while all its threads wait on idle ones.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use super::Http1Pool;
use crate::inbound::application::Application;

/// Time without a response on a new connection after which it may not have been accepted. Connections that were used more
/// recently stay open, so that a slow application under load keeps its pool.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(20);

/// The HTTP/1.1 connection pools of all shards.
#[derive(Default)]
pub struct Http1Pools(Mutex<Vec<Weak<Http1Pool>>>);

impl Http1Pools {
    pub(crate) fn add_pool(&self) -> Arc<Http1Pool> {
        let pool = Arc::default();
        self.0.lock().push(Arc::downgrade(&pool));
        pool
    }

    /// Closes idle connections to the application, at growing intervals. Poll it while a new connection awaits its first response.
    pub(crate) async fn make_room(&self, application: &Application) -> ! {
        let mut pause = ACCEPT_TIMEOUT;
        loop {
            tokio::time::sleep(pause).await;
            pause *= 2;

            for pool in self.0.lock().iter().filter_map(Weak::upgrade) {
                if pool.close_idle(application, ACCEPT_TIMEOUT) {
                    break;
                }
            }
        }
    }
}
