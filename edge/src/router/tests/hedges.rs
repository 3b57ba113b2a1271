//! Hedged requests over real connections.

use super::*;
use crate::limits::{HEDGE_SAMPLES_STEP, REQUESTS_PER_HEDGE};

#[tokio::test(flavor = "multi_thread")]
async fn a_late_request_is_hedged_within_the_budget_and_its_loser_has_not_failed() {
    let world = World::new(RouterConfig { deadline: TIMEOUT, attempt_timeout: TIMEOUT, ..fast() }).await;
    let (router, fra) = (&world.asking.router, &world.fra.data_center);
    let all = holders(&[&world.fra, &world.iad, &world.gru]);
    let request = SignRequest { budget: TIMEOUT, ..world.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    let sign = |within| {
        // Without probes, and without the effects of earlier requests.
        router.latency.retain(|_| false);
        for (node, ms) in [(&world.fra, 5), (&world.iad, 10), (&world.gru, 1_000)] {
            router.latency.probed(&node.data_center, Duration::from_millis(ms), SystemClock.now());
        }
        router.sign(&request, &all, SystemClock.now() + within)
    };
    for _ in 0..HEDGE_SAMPLES_STEP {
        assert_eq!(sign(TIMEOUT).await.unwrap().data_center, "fra");
    }
    world.fra.keys.park(EC);
    for _ in 0..=EJECT_AFTER {
        (0..REQUESTS_PER_HEDGE).for_each(|_| assert!(router.hedges.begin(fra).is_some(), "its durations are known"));
        let signature = sign(TIMEOUT).await.unwrap();
        verify_ec(&world.cluster, &signature);
        assert_eq!(signature.data_center, "iad");
        assert_eq!(router.health(fra), Health { connected: 1, healthy: 1 });
        assert!(router.pool.all().iter().all(|target| target.pending() == 0), "the loser is cancelled");
        assert_ne!(world.order()[0], "fra", "the order learns from the loss");
    }
    // The budget is used up.
    assert_eq!(sign(Duration::from_millis(500)).await.unwrap_err().code, RejectionCode::Deadline);
    assert_eq!((world.iad.keys_opened(), world.gru.keys_opened()), (1 + EJECT_AFTER as usize, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_a_key_server_uses_no_hedge() {
    let world = World::new(RouterConfig { deadline: TIMEOUT, attempt_timeout: TIMEOUT, ..fast() }).await;
    let (router, fra) = (&world.asking.router, &world.fra.data_center);
    for _ in 0..REQUESTS_PER_HEDGE {
        router.hedges.begin(fra);
        router.hedges.measured(fra, Duration::from_millis(1));
    }
    world.fra.keys.park(EC);
    let (all, request) = (holders(&[&world.fra, &world.iad]), world.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256));
    let late = router.sign_unhedged(&request, &all, SystemClock.now() + Duration::from_millis(300)).await;
    assert_eq!((late.unwrap_err().code, world.iad.keys_opened()), (RejectionCode::Deadline, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_hedge_does_not_end_the_first_attempt() {
    let world = World::new(RouterConfig { deadline: TIMEOUT, attempt_timeout: TIMEOUT, ..fast() }).await;
    let (router, fra) = (&world.asking.router, &world.fra.data_center);
    for _ in 0..REQUESTS_PER_HEDGE {
        router.hedges.begin(fra);
        router.hedges.measured(fra, Duration::from_millis(1));
    }
    // Without measurements, the order is that of the names.
    world.fra.keys.park(EC);
    world.gru.keys.forget(EC);
    let release = async {
        let is_open = |target: &Arc<Target>| target.data_center != *fra && target.pending() > 0;
        world
            .until("the hedge is refused", |world| {
                world.gru.keys_opened() == 1 && !router.pool.all().iter().any(is_open)
            })
            .await;
        world.fra.keys.release();
    };
    let request = SignRequest { budget: TIMEOUT, ..world.cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    let (answer, ()) = tokio::join!(world.asking.local().sign(request), release);
    assert_eq!(answer.unwrap().data_center, "fra");
    assert_eq!(world.iad.keys_opened(), 0, "there is only one hedge");
}
