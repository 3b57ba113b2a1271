//! The hedged request: if the first data center takes longer than it did for 95 % of the recent requests, the next data
//! center is asked as well, and the first signature counts.
//!
//! Invariant: a request has at most one hedge, and at most one request in fifty has one. The loser is cancelled: this
//! is not a failure of its machine. Source: Dean and Barroso, "The tail at scale", 2013.

use std::collections::{BTreeMap, VecDeque};
use std::pin::pin;
use std::time::Duration;

use cinnabar_authority_api::DataCenterId;
use cinnabar_edge_api::Rejection;
use cinnabar_edge_api::proto::Signature;
use futures::future::{Either, select};
use parking_lot::Mutex;

use super::Router;
use super::relay::{Forward, Way};
use crate::limits::{HEDGE_PERCENTILE, HEDGE_SAMPLES_MAX, HEDGE_SAMPLES_STEP, HEDGES_SAVED_MAX, REQUESTS_PER_HEDGE};

/// The budget for hedges, and the recent durations of each data center.
#[derive(Debug, Default)]
pub(super) struct Hedges(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Requests that no hedge has used yet.
    requests: u32,
    durations: BTreeMap<DataCenterId, Durations>,
}

#[derive(Debug, Default)]
struct Durations {
    recent: VecDeque<Duration>,
    /// Samples since the percentile was computed.
    added: usize,
    percentile: Option<Duration>,
}

impl Hedges {
    /// Counts a request to a data center. Returns the time after which it is late; none while too few were measured.
    pub fn begin(&self, data_center: &DataCenterId) -> Option<Duration> {
        let mut state = self.0.lock();
        state.requests = (state.requests + 1).min(REQUESTS_PER_HEDGE * HEDGES_SAVED_MAX);
        state.durations.get(data_center)?.percentile
    }

    /// Takes one hedge from the budget; false if it is used up.
    fn take(&self) -> bool {
        let mut state = self.0.lock();
        let left = state.requests.checked_sub(REQUESTS_PER_HEDGE);
        state.requests = left.unwrap_or(state.requests);
        left.is_some()
    }

    /// Adds the duration of a request, or the time after which it lost against its hedge.
    pub fn measured(&self, data_center: &DataCenterId, took: Duration) {
        let mut state = self.0.lock();
        let durations = state.durations.entry(data_center.clone()).or_default();
        if durations.recent.len() == HEDGE_SAMPLES_MAX {
            durations.recent.pop_front();
        }
        durations.recent.push_back(took);
        durations.added = (durations.added + 1) % HEDGE_SAMPLES_STEP;
        if durations.added == 0 {
            let mut all = Vec::from(durations.recent.clone());
            let position = (all.len() * HEDGE_PERCENTILE).div_ceil(100) - 1;
            durations.percentile = Some(*all.select_nth_unstable(position).1);
        }
    }

    /// Removes data centers that no longer exist.
    pub fn retain(&self, keep: impl Fn(&DataCenterId) -> bool) {
        self.0.lock().durations.retain(|data_center, _| keep(data_center));
    }
}

impl Router {
    /// Makes a request's first attempt, and its hedge if the attempt is late. The error has the rejection of each.
    pub(super) async fn hedged(&self, forward: &Forward<'_>, way: Way) -> Result<Signature, Vec<Rejection>> {
        let (data_center, start) = (way.data_center.clone(), self.env.clock.now());
        let took = || self.env.clock.now().saturating_duration_since(start);
        let late_after = self.hedges.begin(&data_center).filter(|_| forward.order.len() > 1);
        let mut first =
            pin!(async { self.ask(forward, way, &[]).await.inspect(|_| self.hedges.measured(&data_center, took())) });
        let next = match late_after {
            Some(wait) => match tokio::time::timeout(wait, &mut first).await {
                Ok(answer) => return answer.map_err(|rejection| vec![rejection]),
                Err(_) => self.hedge_way(forward, &data_center),
            },
            None => None,
        };
        let Some(next) = next else { return first.await.map_err(|rejection| vec![rejection]) };
        // Few requests come here: the others need no space for a second attempt.
        let (answer, has_won) = match select(first, Box::pin(self.ask(forward, next, &[]))).await {
            Either::Left((Ok(signature), _)) => (Ok(signature), false),
            Either::Right((Ok(signature), _)) => {
                // Without these, a data center that always loses would look fast, and stay the first.
                self.hedges.measured(&data_center, took());
                self.latency.requested(&data_center, took(), self.env.clock.now());
                (Ok(signature), true)
            }
            Either::Left((Err(rejection), hedge)) => (hedge.await.map_err(|other| vec![rejection, other]), true),
            Either::Right((Err(other), first)) => (first.await.map_err(|rejection| vec![rejection, other]), false),
        };
        let count = if has_won && answer.is_ok() { &self.counts.hedges_won } else { &self.counts.hedges_lost };
        count.increment(1);
        answer
    }

    /// The way to the next data center that is up, if there is one and the budget allows a hedge.
    fn hedge_way(&self, forward: &Forward<'_>, first: &DataCenterId) -> Option<Way> {
        let next = forward.order.iter().find(|ranked| ranked.data_center != *first && ranked.healthy > 0)?;
        if !self.hedges.take() {
            self.counts.hedges_withheld.increment(1);
            return None;
        }
        self.way(forward.holders, &next.data_center, &[]).filter(|way| way.is_usable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_in_fifty_has_a_hedge_and_few_are_saved() {
        let (hedges, fra) = (Hedges::default(), "fra".parse().unwrap());
        let hedged = (0..10_000).filter(|_| hedges.begin(&fra).is_none() && hedges.take()).count();
        assert_eq!(hedged, 200);
        (0..1_000_000).for_each(|_| assert!(hedges.begin(&fra).is_none()));
        assert_eq!((0..1_000).filter(|_| hedges.take()).count(), HEDGES_SAVED_MAX as usize);
    }

    #[test]
    fn a_request_is_late_after_the_95th_percentile_of_its_data_center() {
        let (hedges, fra) = (Hedges::default(), "fra".parse().unwrap());
        let add = |ms| hedges.measured(&fra, Duration::from_millis(ms));
        (1..20).for_each(add);
        assert_eq!(hedges.begin(&fra), None, "too few for a percentile");
        (20..=200).for_each(add);
        assert_eq!(hedges.begin(&fra), Some(Duration::from_millis(190)));
        assert_eq!(hedges.begin(&"iad".parse().unwrap()), None);
        (0..200).for_each(|_| add(5));
        assert_eq!(hedges.begin(&fra), Some(Duration::from_millis(5)), "old durations no longer count");
    }
}
