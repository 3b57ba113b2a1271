//! Attacks on the exception for Keyless clients, by a captured terminator and by captured machines.

use cinnabar_authority_api::records::Client;
use cinnabar_edge_api::{Input, Scheme};

use super::*;
use crate::testing::{Cluster, EC, Node, digest, verify_ec};

/// Gives a node the record of a client whose listener is in `cdg`.
fn add_client(node: &Node, number: u8, zone: &str) -> Option<String> {
    let client = Client {
        fingerprint: [number; 32],
        name: "legacy".parse().unwrap(),
        zones: [zone.parse().unwrap()].into(),
        data_centers: ["cdg".parse().unwrap()].into(),
        not_after_s: u64::MAX,
    };
    let id = client.id();
    node.records.clients.write().insert(id.clone(), client.into());
    Some(id.into())
}

/// A digest and a message that is no handshake, for a key of zone `shop`.
fn requests(cluster: &Cluster, client: &Option<String>) -> [SignRequest; 2] {
    let request = SignRequest { client: client.clone(), ..cluster.request(EC, Scheme::EcdsaSecp256r1Sha256) };
    let inputs = [Input::Digest(digest().as_ref().to_vec().into()), Input::Message("a token".into())];
    inputs.map(|input| SignRequest { input, ..request.clone() })
}

#[tokio::test]
async fn a_captured_machine_gets_a_digest_signed_only_as_the_listener_of_a_client_of_that_zone() {
    let cluster = Cluster::new();
    let holder = cluster.node("fra-1", "fra").start().await;
    holder.records.add(&cluster, "cdg-1", "cdg", &[("country", "FR")]);
    holder.records.add(&cluster, "iad-1", "iad", &[("country", "US")]);
    let [listener, other] = ["cdg-1", "iad-1"].map(|id| cluster.peer(&format!("spiffe://acme/edge/{id}"), &holder));
    let (of_shop, of_bank) = (add_client(&holder, 1, "shop"), add_client(&holder, 2, "bank"));
    let (invented, garbage) = (Some("0".repeat(32)), Some("?".repeat(32)));
    for (peer, client) in
        [(&listener, &None), (&listener, &of_bank), (&listener, &invented), (&listener, &garbage), (&other, &of_shop)]
    {
        for request in requests(&cluster, client) {
            let expected = if client.is_some() { RejectionCode::NotPermitted } else { RejectionCode::BadScheme };
            assert_eq!(peer.sign(request).await.unwrap_err().code, expected, "{client:?}");
        }
    }
    assert_eq!(holder.keys_opened(), 0);
    let [digest, message] = requests(&cluster, &of_shop);
    verify_ec(&cluster, &listener.sign(digest.clone()).await.unwrap());
    listener.sign(message).await.unwrap();
    holder.records.clients.write().clear();
    assert_eq!(listener.sign(digest).await.unwrap_err().code, RejectionCode::NotPermitted, "on the same stream");
}

#[tokio::test]
async fn a_captured_terminator_cannot_name_a_client_even_on_the_machine_of_its_listener() {
    let cluster = Cluster::new();
    let holder = cluster.node("fra-1", "fra").start().await;
    holder.records.add(&cluster, "cdg-1", "cdg", &[("country", "FR")]);
    add_client(&holder, 1, "shop");
    for holds in [true, false] {
        let mut listener = cluster.node("cdg-1", "cdg");
        listener.holds = holds;
        let listener = listener.start().await;
        listener.records.add(&cluster, "cdg-1", "cdg", &[("country", "FR")]);
        listener.records.set_holders(&[&holder]);
        for request in requests(&cluster, &add_client(&listener, 1, "shop")) {
            let rejection = listener.local().sign(request.clone()).await.unwrap_err();
            assert_eq!((rejection.code, rejection.tried.len()), (RejectionCode::NotPermitted, 0));
            let signed = listener.service.sign_for_client(request, Instant::now()).await.unwrap();
            assert_eq!(signed.remote, !holds, "the listener itself may");
        }
    }
}
