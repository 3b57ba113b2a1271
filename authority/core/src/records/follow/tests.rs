//! A page that is verified on several threads has the same effect as its records one by one.

use cinnabar_abe::signature::RecordSigningKey;
use cinnabar_authority_api::Verifier;
use cinnabar_authority_api::records::{Content, KeyKind, Signer, Sni, SniCert};
use cinnabar_kv_api::proto::Record;
use cinnabar_runtime::ClusterId;

use super::*;

#[tokio::test]
async fn a_large_page_adds_no_forged_moved_or_older_record_and_shows_deletions() {
    let (cluster, key): (ClusterId, _) = ("prod".parse().unwrap(), RecordSigningKey::from_bytes(&[1; 32]));
    let sni = |n: usize| Sni {
        hostname: format!("h{n}.example").parse().unwrap(),
        certs: vec![SniCert { kind: KeyKind::Rsa, zone: "a".parse().unwrap(), id: "0".repeat(32).parse().unwrap() }],
    };
    let record = |n: usize, key: &RecordSigningKey, previous: u64, mod_index: u64| Record {
        key: sni(n).key().to_bytes(),
        value: Signer { cluster: &cluster, key }.sign(sni(n), previous, 1).unwrap(),
        mod_index,
    };
    let record_index = RwLock::new(RecordIndex::new(Verifier::new(cluster.clone(), key.verifying_key())));
    let count = 2 * RECORDS_PER_THREAD_MIN;
    let (forged, moved, older, deleted) = (0, count / 2, count - 1, count);
    for known in [record(older, &key, 1, 2), record(deleted, &key, 0, 2)] {
        record_index.write().take(&known.key, &known.value, known.mod_index).unwrap();
    }
    let mut records: Vec<Record> = (0..count).map(|n| record(n, &key, 0, 3)).collect();
    records[forged] = record(forged, &RecordSigningKey::from_bytes(&[2; 32]), 0, 3);
    records[moved].value = records[1].value.clone();
    let (page, mut seen) = (ScanResponse { at_index: 3, records, ..ScanResponse::default() }, Seen::default());
    let verified = verify_page(&record_index, &page).await;
    assert_eq!(verified.iter().flatten().count(), count - 2);
    let mut record_index = record_index.into_inner();
    take_page(&mut record_index, &page, verified, 3, &mut seen);
    record_index.lose_others(seen, 3);
    for n in 0..count {
        let (standing, is_known) = (record_index.standing(&sni(n).key()), n != forged && n != moved);
        assert_eq!(record_index.sni(&sni(n).hostname).is_some(), is_known, "{n}");
        assert_eq!(standing.is_replaced, !is_known || n == older, "{n}");
    }
    assert_eq!(record_index.lost().cloned().collect::<Vec<_>>(), [sni(older).key(), sni(deleted).key()]);
}
