//! `cinnabar client`: the clients of the Keyless listener.

use cinnabar_authority_api::http::{ClientList, ClientRemoved, ClientView, NewClient};
use clap::Subcommand;
use serde_json::json;

use super::rest::{AuthorityArgs, Call, Next};
use super::show_list;
use crate::commands::error::CliError;
use crate::commands::files::Source;
use crate::commands::report::Format;

/// `cinnabar client ...`
#[derive(Subcommand)]
pub enum Client {
    /// Add a client. It can request signatures of anything, not only of handshakes, with every key of its zones.
    Add {
        /// Its name: 1 to 63 of a-z, 0-9, '-' and '.'.
        name: String,
        /// The certificate that it presents, PEM. Any issuer will do; a renewed certificate must be added again.
        #[arg(long, value_name = "FILE")]
        certificate: Source,
        /// A zone whose keys it may use; may be repeated.
        #[arg(long, required = true)]
        zone: Vec<String>,
        /// A data center whose Keyless listeners it may use; may be repeated. Every machine there can act as the
        /// client.
        #[arg(long, value_name = "DC", required = true)]
        data_center: Vec<String>,
    },
    /// List clients.
    List,
    /// Remove a client; its open connections end.
    Rm {
        /// The client's id.
        id: String,
    },
}

/// Runs `client`.
pub fn run(command: Client, at: &AuthorityArgs, format: Format) -> Result<(), CliError> {
    const PATH: &str = "/v1/clients";
    match command {
        Client::Add { name, certificate, zone, data_center } => {
            let pem = certificate.read()?;
            let pem = String::from_utf8_lossy(&pem).into_owned();
            if pem.contains("PRIVATE KEY") {
                return Err(CliError::Usage("--certificate: the file has a private key; leave that out".to_owned()));
            }
            let body = NewClient { name, certificate: pem, zones: zone, data_centers: data_center };
            at.show_fields::<ClientView>(&Call::post(PATH, &body), format)
        }
        Client::List => {
            let list = at.list(PATH, "clients", |list: ClientList| (list.clients, Next::After(None)))?;
            show_list(format, "clients", list, |client| json!(client))
        }
        Client::Rm { id } => {
            let text = |answer: &ClientRemoved| format!("deleted {}\n", answer.id);
            at.show(&Call::delete(format!("{PATH}/{id}")), format, text)
        }
    }
}
