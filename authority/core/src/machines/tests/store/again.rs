//! Tests of the keys of a machine that enrols again.

use std::collections::BTreeSet;

use cinnabar_kv_api::revocations;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_machine_cannot_enrol_again_with_a_key_that_it_had() {
    let running = Running::start().await;
    let members = [running.enrol("fra-1").await, running.enrol("fra-1").await, running.enrol("fra-1").await];
    let secret = running.secret("fra-1").await;
    for member in &members {
        let refused = running.machines.enrol(&secret, &member.request).await.unwrap_err();
        assert_eq!(refused.code(), Code::RequestUnusable);
    }
    // Neither the present key nor the token has ended.
    running.machines.renew(&members[2].caller, &members[2].request).await.unwrap();
    running.machines.enrol(&secret, &NewKey::generate().unwrap().request_der).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_entry_that_revokes_a_machine_or_enrols_it_again_is_one_that_the_store_obeys() {
    let running = Running::start().await;
    let old = running.enrol("fra-1").await;
    running.enrol("fra-1").await;
    let enrolled_at = running.index();
    let which = Selection::Ids(vec![id("fra-2")]);
    let revoked_at = running.machines.revoke("operator", &which, "lost", false).await.unwrap().index;
    let rows = running.store.rows.lock().0.clone();
    let read = rows.iter().filter_map(|(key, (_, index))| Some((revocations::read_machine(key)?, *index)));
    let wanted = [(("fra-1", Some(old.caller.key_sha256)), enrolled_at), (("fra-2", None), revoked_at)];
    assert_eq!(read.collect::<BTreeSet<_>>(), BTreeSet::from(wanted));
}
