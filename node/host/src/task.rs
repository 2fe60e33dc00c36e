//! Background tasks outside the request path.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

/// Starts a background task. Without `dyn`, Tokio's task code would be compiled four times for each one.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: BoxFuture<'static, T> = Box::pin(task);
    tokio::spawn(task)
}
