//! Tests that run over both protocols.

/// Runs each of these functions over QUIC and over TCP.
macro_rules! over_each_carrier {
    ($($name:ident),+ $(,)?) => {
        mod over_quic {
            $(#[tokio::test]
            async fn $name() {
                super::$name(starling_proto::TransportMode::Quic).await;
            })+
        }
        mod over_tcp {
            $(#[tokio::test]
            async fn $name() {
                super::$name(starling_proto::TransportMode::Tcp).await;
            })+
        }
    };
}
pub(crate) use over_each_carrier;
