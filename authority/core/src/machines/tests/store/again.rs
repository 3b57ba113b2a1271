//! Test of the keys with which a machine may enrol again.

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
