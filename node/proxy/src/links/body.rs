//! Passes a body from one stream between nodes to the next.

use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use http_body::{Body, Frame};
use http_body_util::BodyExt;
use starling_connection::SendHalf;
use starling_http::hop_body::{COALESCE_THRESHOLD, HopBodyError, coalesce};
use starling_http::{error_response, headers};
use starling_proto::ErrorCode;
use starling_proto::mesh::v1;

/// Sends a body and ends the stream. The error is that of the body, or `cancelled` if the receiver has stopped reading.
pub(crate) async fn forward(
    mut body: impl Body<Data = Bytes, Error = HopBodyError> + Unpin,
    send: &mut SendHalf,
) -> Result<(), ErrorCode> {
    let mut stopped = pin!(send.stopped());
    let mut read_ahead = None;

    loop {
        let frame = if let Some(frame) = read_ahead.take() {
            frame
        } else {
            tokio::select! {
                biased;
                frame = body.frame() => frame,
                _ = &mut stopped => return Err(ErrorCode::Cancelled),
            }
        };
        let Some(frame) = frame.transpose().map_err(|error| error.code())? else {
            return send.finish().map_err(|_| ErrorCode::Cancelled);
        };

        match frame.into_data() {
            Ok(data) => {
                let next_small = || match body.frame().now_or_never()? {
                    Some(Ok(frame)) if is_small(&frame) => frame.into_data().ok(),
                    other => {
                        read_ahead = Some(other);
                        None
                    }
                };
                send.send_paced(coalesce(data, next_small)).await.map_err(|_| ErrorCode::Cancelled)?;
            }
            Err(frame) => return send.send_trailers(&trailers(frame)).await.map_err(|_| ErrorCode::Cancelled),
        }
    }
}

fn is_small(frame: &Frame<Bytes>) -> bool {
    frame.data_ref().is_some_and(|data| data.len() < COALESCE_THRESHOLD)
}

/// Converts trailers, and removes the cause of an error: it may name the hosts of one mesh, and must not reach the other.
fn trailers(frame: Frame<Bytes>) -> v1::Trailers {
    let mut headers = headers::to_wire(&frame.into_trailers().unwrap_or_default());
    if let Some(code) = headers::error_code(&headers) {
        error_response::remove_details_of_trailers(&mut headers, code);
    }
    v1::Trailers { headers, load: None }
}
