//! Forwards the diverted frames to their hosts, each at the time that its link allows.

use std::cell::RefCell;
use std::collections::BTreeMap;

use anyhow::Context;
use futures_util::future::try_join_all;
use starling_host::packet_socket::{Frame, FrameReceiver, FrameSender, Interface};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::impairments::{Impairments, Link};
use super::packet::Packet;
use super::port::SwitchPort;

/// Maximum size of all delayed frames, in bytes. Further ones are lost.
const MAX_DELAYED_BYTES: usize = 256 << 20;
const MAX_FRAMES_PER_TURN: u64 = 32;

pub(super) struct Forwarder<'s> {
    impairments: &'s RefCell<Impairments>,
    /// By port.
    taps: Vec<Interface>,
    interfaces: Vec<Interface>,
    ports_by_address: BTreeMap<[u8; 6], usize>,
    sender: FrameSender,
    delayed: RefCell<DelayedFrames>,
    /// A frame has become the first of `delayed`.
    has_new_first: Notify,
}

#[derive(Default)]
struct DelayedFrames {
    /// Each frame with its destination port. The key is the arrival time and a number that keeps the order of sending.
    frames: BTreeMap<(Instant, u64), (usize, Frame)>,
    next_number: u64,
    bytes: usize,
}

impl<'s> Forwarder<'s> {
    pub(super) fn open(ports: &[SwitchPort], impairments: &'s RefCell<Impairments>) -> anyhow::Result<Self> {
        let all = Interface::all()?;
        let find = |name: &String| all.get(name).copied().with_context(|| format!("there is no interface {name}"));

        Ok(Self {
            impairments,
            taps: ports.iter().map(|port| find(&port.tap_output())).collect::<Result<_, _>>()?,
            interfaces: ports.iter().map(|port| find(&port.interface)).collect::<Result<_, _>>()?,
            ports_by_address: ports.iter().enumerate().map(|(index, port)| (port.hardware_address, index)).collect(),
            sender: FrameSender::open().context("a packet socket cannot be opened")?,
            delayed: RefCell::default(),
            has_new_first: Notify::new(),
        })
    }

    /// Returns only with an error.
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let receivers = self.taps.iter().map(|tap| FrameReceiver::bind(*tap)).collect::<Result<Vec<_>, _>>()?;
        let receiving = receivers.into_iter().enumerate().map(|(from, receiver)| self.receive(from, receiver));

        tokio::select! {
            result = try_join_all(receiving) => result.map(drop),
            () = self.send_delayed() => Ok(()),
        }
    }

    async fn receive(&self, from: usize, mut receiver: FrameReceiver) -> anyhow::Result<()> {
        let mut received = 0_u64;
        loop {
            let frame = receiver.receive().await?;
            let packet = Packet::read(frame.ethernet());

            // As on a bridge, all hosts get broadcasts and frames for unknown addresses.
            let known = frame.ethernet().first_chunk().and_then(|address| self.ports_by_address.get(address));
            let ports = known.map_or(0..self.interfaces.len(), |to| *to..to + 1);
            for to in ports.filter(|to| *to != from) {
                self.forward(Link { from, to }, &frame, packet);
            }

            // A host that floods its link must not starve the others.
            received += 1;
            if received.is_multiple_of(MAX_FRAMES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
    }

    fn forward(&self, link: Link, frame: &Frame, packet: Packet) {
        let now = Instant::now();
        let arrival = self.impairments.borrow_mut().arrival(link, packet, now, &mut rand::rng());

        self.send_due(now);
        let mut delayed = self.delayed.borrow_mut();
        match arrival {
            Some(arrival) if arrival <= now => self.send(link.to, frame),
            Some(arrival) if delayed.bytes < MAX_DELAYED_BYTES => {
                if delayed.first_arrival().is_none_or(|first| arrival < first) {
                    self.has_new_first.notify_one();
                }
                delayed.push(arrival, link.to, frame.clone());
            }
            Some(_) | None => {}
        }
    }

    async fn send_delayed(&self) {
        loop {
            let first = self.delayed.borrow().first_arrival();
            tokio::select! {
                () = self.has_new_first.notified() => {}
                () = tokio::time::sleep_until(first.unwrap_or_else(Instant::now)), if first.is_some() => {}
            }
            self.send_due(Instant::now());
        }
    }

    fn send_due(&self, now: Instant) {
        while let Some((to, frame)) = self.delayed.borrow_mut().pop_due(now) {
            self.send(to, &frame);
        }
    }

    fn send(&self, to: usize, frame: &Frame) {
        // A host whose interface is down loses the frame.
        let _ = self.sender.send(frame, self.interfaces[to]);
    }
}

impl DelayedFrames {
    fn first_arrival(&self) -> Option<Instant> {
        self.frames.first_key_value().map(|((arrival, _), _)| *arrival)
    }

    fn push(&mut self, arrival: Instant, to: usize, frame: Frame) {
        self.bytes += frame.ethernet().len();
        self.next_number += 1;
        self.frames.insert((arrival, self.next_number), (to, frame));
    }

    fn pop_due(&mut self, now: Instant) -> Option<(usize, Frame)> {
        let (to, frame) = self.frames.first_entry().filter(|first| first.key().0 <= now)?.remove();
        self.bytes -= frame.ethernet().len();
        Some((to, frame))
    }
}
