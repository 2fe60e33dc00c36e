//! The settings of a toxic, as the API reads and shows them.
//!
//! A toxic is Toxiproxy's term for one injected fault, which acts on one direction of a proxy's connections.

use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::Error;

/// Direction of the data that a toxic acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stream {
    /// From the client to the server.
    Upstream,
    /// From the server to the client.
    Downstream,
}

/// Type and attributes of a toxic. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", content = "attributes", rename_all = "snake_case")]
pub(crate) enum Effect {
    /// The braces make the API show `attributes` as an empty object.
    Noop {},
    Latency {
        latency: i64,
        jitter: i64,
    },
    /// `rate` is in units of 1,000 bytes per second. A rate of 0 holds all data.
    Bandwidth {
        rate: i64,
    },
    SlowClose {
        delay: i64,
    },
    Timeout {
        timeout: i64,
    },
    ResetPeer {
        timeout: i64,
    },
    /// `delay` is in microseconds.
    Slicer {
        average_size: i64,
        size_variation: i64,
        delay: i64,
    },
    LimitData {
        bytes: i64,
    },
    Loss {
        percent: f64,
        delay: i64,
    },
    Http {
        status: u16,
    },
}

impl Effect {
    fn with_defaults(type_name: &str) -> Result<Self, Error> {
        Ok(match type_name {
            "noop" => Self::Noop {},
            "latency" => Self::Latency { latency: 0, jitter: 0 },
            "bandwidth" => Self::Bandwidth { rate: 0 },
            "slow_close" => Self::SlowClose { delay: 0 },
            "timeout" => Self::Timeout { timeout: 0 },
            "reset_peer" => Self::ResetPeer { timeout: 0 },
            "slicer" => Self::Slicer { average_size: 0, size_variation: 0, delay: 0 },
            "limit_data" => Self::LimitData { bytes: 0 },
            // The minimum retransmission timeout of Linux.
            "loss" => Self::Loss { percent: 0.0, delay: 200 },
            "http" => Self::Http { status: 503 },
            _ => return Err(Error::InvalidToxicType),
        })
    }

    /// Unknown attributes are ignored.
    fn with_attributes(self, attributes: Map<String, Value>) -> Result<Self, Error> {
        let mut merged = json!(self);
        for (key, value) in attributes {
            merged["attributes"][key] = value;
        }
        match serde_json::from_value(merged)? {
            Self::Loss { percent, .. } if !(0.0..=100.0).contains(&percent) => {
                Err(Error::BadBody("percent must be from 0 to 100".into()))
            }
            Self::Http { status } if !(200..=599).contains(&status) => {
                Err(Error::BadBody("status must be from 200 to 599".into()))
            }
            effect => Ok(effect),
        }
    }
}

/// Body of a request that creates or updates a toxic.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ToxicFields {
    name: String,
    #[serde(rename = "type")]
    type_name: String,
    stream: Option<String>,
    toxicity: Option<f64>,
    first: Option<u64>,
    attributes: Map<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Toxic {
    /// Distinguishes an updated toxic from a new one with the same name.
    #[serde(skip)]
    pub(crate) id: u64,
    /// Makes an update that changes no value visible to the links, which then draw `toxicity` again.
    #[serde(skip)]
    revision: u64,
    pub(crate) name: String,
    #[serde(flatten)]
    pub(crate) effect: Effect,
    stream: Stream,
    /// The probability that the toxic acts on a connection, 0 to 1.
    toxicity: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    first: Option<u64>,
    /// Number of connections that the proxy had accepted when the toxic was added.
    #[serde(skip)]
    accepted_before: u64,
}

impl Toxic {
    pub(crate) fn new(fields: ToxicFields, accepted_before: u64) -> Result<Self, Error> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);

        let stream_name = fields.stream.as_deref().unwrap_or("downstream");
        let stream = match stream_name.to_ascii_lowercase().as_str() {
            "upstream" => Stream::Upstream,
            "downstream" => Stream::Downstream,
            _ => return Err(Error::InvalidStream),
        };
        let name =
            if fields.name.is_empty() { format!("{}_{stream_name}", fields.type_name) } else { fields.name.clone() };
        let effect = Effect::with_defaults(&fields.type_name)?;
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);

        Self { id, revision: 0, name, effect, stream, toxicity: 1.0, first: None, accepted_before }.updated(fields)
    }

    /// Name, type and stream cannot change. Absent fields and attributes keep their value.
    pub(crate) fn updated(&self, fields: ToxicFields) -> Result<Self, Error> {
        Ok(Self {
            revision: self.revision + 1,
            effect: self.effect.with_attributes(fields.attributes)?,
            toxicity: fields.toxicity.unwrap_or(self.toxicity),
            first: fields.first.or(self.first),
            ..self.clone()
        })
    }

    /// The direction whose data triggers the toxic. For `http`, that is always the request.
    pub(crate) fn stream(&self) -> Stream {
        if matches!(self.effect, Effect::Http { .. }) { Stream::Upstream } else { self.stream }
    }

    /// Whether the toxic acts on the connection with this number, counted from 0. With `first`, only that many connections
    /// after the toxic was added qualify. `toxicity` then decides at random.
    pub(crate) fn selects(&self, connection: u64) -> bool {
        let position = connection.checked_sub(self.accepted_before);
        self.first.is_none_or(|first| position.is_some_and(|position| position < first))
            && rand::random::<f64>() < self.toxicity
    }
}
