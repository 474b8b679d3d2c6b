//! Faults that make messages late without losing them: long delays, held links and limited bandwidth.

use super::Injector;
use crate::coverage::Event;
use crate::env::{Bottleneck, NetConfig};
use crate::workload::Client;

impl Injector {
    pub(super) async fn delay_messages(&mut self) {
        let doubling_percent = self.rng.one_of(&[50, 75, 90]);
        self.world.net().set_config(NetConfig { doubling_percent, ..self.normal_net.clone() });
        self.hold(200, 4000).await;
        self.world.net().set_config(self.normal_net.clone());
    }

    /// Holds one direction of a member's links, and usually the other one soon after. The oldest messages then
    /// arrive a few at a time, before all others do.
    pub(super) async fn hold_links(&mut self) {
        let (net, victim) = (self.world.net().clone(), self.victim());
        let others = self.cluster.others(&[victim]);
        let mut directions: Vec<Vec<_>> = vec![
            others.iter().map(|other| (*other, victim)).collect(),
            others.iter().map(|other| (victim, *other)).collect(),
        ];
        if self.rng.chance(1, 3) {
            directions.reverse();
        }
        if self.rng.chance(1, 4) {
            directions.pop();
        }
        for links in &directions {
            links.iter().for_each(|(from, to)| net.hold(*from, *to));
            self.hold(0, 150).await;
        }
        let max = self.rng.one_of(&[1200, 1200, 2500, 6000]);
        self.hold(200, max).await;
        let links = directions.concat();
        for _ in 0..self.rng.below(20) {
            let (from, to) = self.rng.one_of(&links);
            net.release_oldest(from, to, 1 + self.rng.below(4) as usize);
            self.hold(0, 30).await;
        }
        links.into_iter().for_each(|(from, to)| net.release(from, to));
    }

    /// Limits what one member or all of them send or receive, while a client writes a large value.
    pub(super) async fn limit_bandwidth(&mut self) {
        Event::ThinLinks.hit();
        self.victims = if self.rng.chance(1, 2) { self.cluster.members() } else { vec![self.choose()] };
        let bottleneck = if self.rng.chance(1, 2) { Bottleneck::Uplink } else { Bottleneck::Downlink };
        let bytes_per_second = self.rng.one_of(&[32_000, 125_000, 500_000, 2_500_000]);
        self.victims.iter().for_each(|id| self.world.net().limit(bottleneck(*id), bytes_per_second));
        let value_bytes = self.cluster.parameters.value_bytes_max >> self.rng.below(4);
        let (mut client, member) = (Client::of_large_values(&self.cluster), self.choose());
        client.set_on(member, Some(value_bytes)).await;
        self.hold(0, 5000).await;
        self.world.net().remove_limits();
        client.set_on(member, None).await;
    }
}
