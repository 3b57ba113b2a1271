//! Which certificates serve which name, and the lines of HAProxy's crt-list that say the same.
//!
//! Invariant: a line selects a certificate only for names that the edge node serves with it. It always has filters,
//! because HAProxy would otherwise use all names of the certificate. HAProxy prefers a wildcard's ECDSA certificate to
//! a name's own RSA certificate, so a wildcard excludes the names below it that lack its kind of key.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use cinnabar_authority_api::{CertId, Hostname};

/// Names in one line. The longest ones still fit into [`FILTERS_BYTES_MAX`].
const LINE_NAMES_MAX: usize = 50;
/// Bytes of the filters of one line. A command must fit into HAProxy's default buffer of 16 KiB.
const FILTERS_BYTES_MAX: usize = 14_000;

/// The properties of a certificate that its lines depend on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Its id, as in notices.
    pub id: String,
    /// All its names, also those that it does not serve now.
    pub hostnames: Vec<Hostname>,
    /// The kind of its key.
    pub kind: i32,
    /// Does the site refuse TLS 1.2?
    pub needs_tls13: bool,
}

/// Options and filters of each line, by the name of the file.
pub type Entries = BTreeMap<String, Vec<String>>;

/// A line, without the path at its start. The last filter carries the hash of the file, so that HAProxy's own list
/// shows which content it began with. It is a wildcard without a dot, which matches no name.
pub fn line(filters: &str, digest: &str) -> String {
    format!("{filters} *{digest}")
}

/// The hash that [`line()`] put into a line.
pub fn digest_in(line: &str) -> Option<&str> {
    Some(line.rsplit_once(" *")?.1)
}

/// The answers of the edge node.
#[derive(Debug, Default)]
pub struct Catalog {
    /// The files that serve each name.
    pub names: BTreeMap<Hostname, Vec<String>>,
    /// Certificates by the names of their files.
    pub certificates: HashMap<String, Certificate>,
}

impl Catalog {
    /// The entries of all certificates that serve a name, and a message for each wildcard whose exclusions do not fit.
    /// Forgets the other certificates.
    pub fn entries(&mut self) -> (Entries, Vec<String>) {
        let mut served: BTreeMap<&String, Vec<&Hostname>> = BTreeMap::new();
        let mut below: HashMap<&str, Vec<&Hostname>> = HashMap::new();
        for (name, files) in &self.names {
            for file in files {
                served.entry(file).or_default().push(name);
            }
            if let Some((_, parent)) = name.as_str().split_once('.').filter(|_| !name.is_wildcard()) {
                below.entry(parent).or_default().push(name);
            }
        }
        self.certificates.retain(|file, _| served.contains_key(file));
        let (mut entries, mut problems) = (Entries::new(), Vec::new());
        for (file, names) in served {
            let certificate = &self.certificates[file];
            let (mut plain, mut filters) = (Vec::new(), Vec::new());
            for name in names {
                let others = below.get(name.base()).filter(|_| name.is_wildcard()).into_iter().flatten();
                let mut excluded = others.filter(|other| !self.has_kind(other, certificate.kind)).peekable();
                if excluded.peek().is_none() {
                    plain.push(name.as_str());
                    continue;
                }
                let mut line = name.to_string();
                for other in excluded {
                    if line.len() + other.as_str().len() + 2 > FILTERS_BYTES_MAX {
                        problems.push(format!(
                            "{name}: too many names below it lack its kind of key, so HAProxy may serve {other} and \
                             later names with the wildcard; give them certificates of that kind"
                        ));
                        break;
                    }
                    line += &format!(" !{other}");
                }
                filters.push(line);
            }
            filters.extend(plain.chunks(LINE_NAMES_MAX).map(|names| names.join(" ")));
            // TLS 1.2 is not written: it would lower a stricter setting of the `bind` line.
            let options = if certificate.needs_tls13 { "[ssl-min-ver TLSv1.3] " } else { "" };
            entries.insert(file.clone(), filters.iter().map(|filters| format!("{options}{filters}")).collect());
        }
        (entries, problems)
    }

    /// The names whose answers these notices concern: host names, and the names of certificates with these ids.
    pub fn concerned(&self, notices: &BTreeSet<String>) -> BTreeSet<Hostname> {
        let noticed = self.certificates.values().filter(|certificate| notices.contains(&certificate.id));
        let of_ids = noticed.flat_map(|certificate| certificate.hostnames.iter().cloned());
        of_ids.chain(notices.iter().filter_map(|notice| notice.parse().ok())).collect()
    }

    /// Are the names of all certificates in these notices known? One that served no name may serve some now.
    pub fn knows(&self, notices: &BTreeSet<String>) -> bool {
        let known: BTreeSet<&String> = self.certificates.values().map(|certificate| &certificate.id).collect();
        notices.iter().all(|notice| notice.parse::<CertId>().is_err() || known.contains(notice))
    }

    fn has_kind(&self, name: &Hostname, kind: i32) -> bool {
        self.names[name].iter().any(|file| self.certificates[file].kind == kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serve(catalog: &mut Catalog, name: &str, file: &str, kind: i32) {
        catalog.names.entry(name.parse().unwrap()).or_default().push(file.to_owned());
        let certificate = Certificate { id: String::new(), hostnames: Vec::new(), kind, needs_tls13: false };
        catalog.certificates.insert(file.to_owned(), certificate);
    }

    #[test]
    fn a_wildcard_excludes_exactly_the_names_that_it_could_capture() {
        let mut catalog = Catalog::default();
        for (name, file, kind) in [
            ("*.w.example", "wild", 1),
            ("w.example", "wild", 1),
            ("same.w.example", "ecdsa", 1),
            ("other.w.example", "rsa", 2),
            ("too.deep.w.example", "rsa", 2),
        ] {
            serve(&mut catalog, name, file, kind);
        }
        assert_eq!(catalog.entries().0["wild"], ["*.w.example !other.w.example", "w.example"]);
        assert_eq!(digest_in(&line("*.w.example", "d")), Some("d"));
    }

    #[test]
    fn a_notice_of_a_certificate_concerns_also_the_names_that_it_did_not_serve() {
        let (mut catalog, id) = (Catalog::default(), "a".repeat(32));
        let notices = BTreeSet::from([id.clone(), "new.example".to_owned()]);
        assert!(!catalog.knows(&notices));
        serve(&mut catalog, "served.example", "file", 1);
        let hostnames = vec!["served.example".parse().unwrap(), "under-a.wildcard.example".parse().unwrap()];
        catalog.certificates.insert("file".to_owned(), Certificate { id, hostnames, kind: 1, needs_tls13: false });
        assert!(catalog.knows(&notices));
        let concerned = Vec::from_iter(catalog.concerned(&notices).iter().map(Hostname::to_string));
        assert_eq!(concerned, ["new.example", "served.example", "under-a.wildcard.example"]);
    }

    #[test]
    fn no_customer_can_make_a_line_that_stops_the_start_of_haproxy() {
        let mut catalog = Catalog::default();
        serve(&mut catalog, "*.w.example", "wild", 1);
        for n in 0..3000 {
            serve(&mut catalog, &format!("n{n}.w.example"), "rsa", 2);
        }
        let (entries, problems) = catalog.entries();
        assert!(entries.values().flatten().all(|line| line.len() <= FILTERS_BYTES_MAX));
        assert_eq!(problems.len(), 1);
    }
}
