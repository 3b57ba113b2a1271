//! A Keyless client of a whole system: the commands of docs/edge.md, and OpenSSL as a client over TLS 1.2.

use std::fs;
use std::io::{Read, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::fixture::{EdgeFixture, READY_MAX};
use cinnabar_harness::deadline::eventually;
use cinnabar_harness::ports::free_address;
use cinnabar_harness::process::{BINARY, Failed, run};

const COMMAND_MAX: Duration = Duration::from_secs(30);

#[test]
fn a_keyless_client_gets_signatures_from_another_data_center_until_it_is_removed() {
    let mut fixture = EdgeFixture::running(97, &["fra"]);
    let port = free_address().to_string();
    fixture.join("cdg", &fixture.core.cluster.voter_addresses());
    let listener = fixture.edge_mut("cdg");
    listener.change_node(|program| program.env.push(("CINNABAR_KEYLESS__LISTEN".to_owned(), port.clone())));
    listener.launch();
    fixture.upload("shop", &["shop.example"], false, "region: EU and (not country: FR)");
    fixture.await_served("shop.example");
    let (directory, us) = (fixture.core.directory.path(), &fixture.core.operator);
    let command = |line: &str| {
        let mut words = line.split_whitespace();
        let mut command = words.next().filter(|word| *word != "cinnabar").map_or(Command::new(BINARY), Command::new);
        command.args(words).current_dir(directory).env("CINNABAR_AUTHORITY", fixture.core.listen.to_string());
        command.envs([("CINNABAR_CA", &us.ca), ("CINNABAR_CERT", &us.cert), ("CINNABAR_KEY", &us.key)]);
        command
    };
    let shell = |line: &str| -> Result<String, Failed> {
        run(&mut command(line), COMMAND_MAX).inspect(|output| println!("$ {line}\n{output}"))
    };
    let new = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout legacy.key -out legacy.pem -subj /CN=legacy";
    shell(&format!("openssl req -x509 {new}")).unwrap();
    let sign = |at: &str| {
        shell(&format!(
            "cinnabar sign shop.example --scheme ecdsa_secp256r1_sha256 --in legacy.pem --out legacy.sig \
             --keyless {at} --ca keyless.pem --cert legacy.pem --key legacy.key"
        ))
    };
    assert_eq!(sign("cdg/keyless.sock").unwrap_err().code, Some(4), "no record, no signature");

    shell("cinnabar client add legacy --certificate legacy.pem --zone shop --data-center cdg").unwrap();
    let fingerprint = shell("openssl x509 -in legacy.pem -noout -fingerprint -sha256").unwrap();
    let id = fingerprint.split_once('=').unwrap().1.replace(':', "").to_lowercase()[..32].to_owned();
    assert!(shell("cinnabar client list").unwrap().contains(&id));
    shell("openssl x509 -in shop.pem -noout -pubkey -out shop.pub").unwrap();
    for at in ["cdg/keyless.sock", &port] {
        eventually(READY_MAX, "a signature through the listener", || sign(at).ok());
        shell("openssl dgst -sha256 -verify shop.pub -signature legacy.sig legacy.pem").unwrap();
        fs::remove_file(directory.join("legacy.sig")).unwrap();
    }
    assert_eq!(sign("fra/keyless.sock").unwrap_err().code, Some(5), "the listener of another data center");
    let has_client = |id_of_edge| fixture.edge(id_of_edge).log().contains(&id).then_some(());
    eventually(READY_MAX, "both logs name the client", || has_client("cdg").and(has_client("fra")));

    let options = "-quiet -tls1_2 -CAfile keyless.pem -verify_return_error -cert legacy.pem -key legacy.key";
    let mut openssl = command(&format!("openssl s_client -connect {port} {options}"));
    let mut openssl = openssl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let request = [&[1, 0, 0, 54, 0, 0, 0, 7, 0x11, 0, 1, 0x15, 0x12, 0, 32][..], &[9; 32], b"\x02\0\x0cshop.example"];
    openssl.stdin.as_mut().unwrap().write_all(&request.concat()).unwrap();
    let mut reply = [0; 1024];
    openssl.stdout.as_mut().unwrap().read_exact(&mut reply).unwrap();
    assert_eq!(reply[..12], [1, 0, 3, 0xf8, 0, 0, 0, 7, 0x11, 0, 1, 0xf0]);
    shell(&format!("cinnabar client rm {id}")).unwrap();
    eventually(READY_MAX, "the open connection ends", || openssl.try_wait().unwrap());
    assert_eq!(sign(&port).unwrap_err().code, Some(4));
}
