//! Body of the fuzz target: it reads a client's bytes as an edge node does, up to the check of a message to sign.

use cinnabar_edge_api::handshake::{self, Version};
use cinnabar_edge_api::limits::{BUDGET_MAX, PLAIN_REQUEST_BYTES_MAX};
use cinnabar_edge_api::plain::{self, Requests};
use cinnabar_edge_api::proto::PlainRequest;
use cinnabar_edge_api::proto::plain_request::Call;
use cinnabar_edge_api::{Input, SignRequest};

/// Returns the number of messages that would be signed.
pub fn plain(data: &[u8]) -> usize {
    let (requests, failed) = read(data, usize::MAX);
    assert_eq!(read(data, 3), (requests.clone(), failed), "the division into reads changes nothing");
    requests.into_iter().filter(|request| is_signed(request.clone())).count()
}

/// The requests in these bytes, and whether an error follows them.
fn read(data: &[u8], read_bytes: usize) -> (Vec<PlainRequest>, bool) {
    let (mut requests, mut found) = (Requests::default(), Vec::new());
    for piece in data.chunks(read_bytes) {
        requests.input.extend_from_slice(piece);
        loop {
            match requests.take() {
                Ok(Some(request)) => found.push(request),
                Ok(None) => break,
                Err(_) => return (found, true),
            }
        }
        assert!(requests.input.len() < 4 + PLAIN_REQUEST_BYTES_MAX, "less than one frame waits");
    }
    (found, false)
}

fn is_signed(request: PlainRequest) -> bool {
    let mut frame = Vec::new();
    plain::put(&request, &mut frame);
    assert_eq!(plain::take(&mut frame.as_slice().into(), usize::MAX), Ok(Some(request.clone())));
    let Some(Call::Sign(message)) = request.call else { return false };
    let Ok(SignRequest { scheme, input: Input::Message(message), budget, .. }) = message.try_into() else {
        return false;
    };
    assert!(budget <= BUDGET_MAX);
    match handshake::check(scheme, &message) {
        Ok(Version::Tls13) => assert_eq!(handshake::certificate_verify(&message[98..]), message),
        Ok(Version::Tls12) => assert!(message[64..66] == [3, 0] && [100, 124, 133, 165, 201].contains(&message.len())),
        Err(_) => return false,
    }
    true
}
