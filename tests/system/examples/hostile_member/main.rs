//! A malicious member for `tests/suite/hostile_member.rs`: `hostile_member IDENTITY OWN_IP SECONDS VICTIM_IP...`.
//!
//! It has a valid identity and the group key, joins the mesh, responds to probes, and attacks the victims. It prints `joined`, and
//! at the end the count of each attack as JSON.

mod attack;
mod datagrams;
mod identities;
mod member;
mod streams;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use starling_launcher::{GOSSIP_PORT, QUIC_PORT};

use attack::Attack;
use identities::IdentityPool;
use member::Member;

/// Between two attacks.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);
/// Minimum number of attacks of each kind on each victim.
const ROUNDS: usize = 4;
const FORGED_IDENTITIES: usize = 2_500;

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [identity, own, seconds, victims @ ..] = &arguments[..] else {
        anyhow::bail!("hostile_member IDENTITY OWN_IP SECONDS VICTIM_IP...")
    };
    let victims: Vec<IpAddr> = victims.iter().map(|ip| ip.parse()).collect::<Result<_, _>>()?;
    let identity = Path::new(identity);
    let mut pool = IdentityPool::generate(identity, FORGED_IDENTITIES).context("forged identities")?;
    let mut member = Member::start(identity, own.parse()?).await?;
    while member.joined.len() < victims.len() {
        for victim in &victims {
            member.join(SocketAddr::new(*victim, QUIC_PORT)).await;
        }
        member.run_until(Instant::now() + Duration::from_millis(300)).await;
    }
    println!("joined");
    let (mut counts, end) = (BTreeMap::<&str, u64>::new(), Instant::now() + Duration::from_secs(seconds.parse()?));
    // First all rounds, however long they take; then random attacks until the end.
    let round = || Attack::ALL.into_iter().flat_map(|attack| victims.iter().map(move |victim| (attack, *victim)));
    let mut first = (0..ROUNDS).flat_map(|_| round());
    loop {
        let (attack, victim) = match first.next() {
            Some(next) => next,
            None if Instant::now() < end => Attack::random(&mut member.rng, &victims),
            None => break,
        };
        if let Some((name, times)) = attack.perform(&mut member, victim, &mut pool).await {
            *counts.entry(name).or_default() += times;
        }
        member.run_until(Instant::now() + PAUSE).await;
    }
    counts.insert("misdirected datagrams", member.misdirected);
    let counts: Vec<String> = counts.iter().map(|(what, times)| format!("\"{what}\": {times}")).collect();
    println!("{{{}}}", counts.join(", "));
    Ok(())
}
