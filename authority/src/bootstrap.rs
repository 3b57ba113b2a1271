//! A production system from one plan: its sealed keys, and a directory for each host with all files of its processes.
//!
//! Flow: `cinnabar-authority bootstrap` reads the plan ([`plan`]), runs `cinnabar-issuer`, which creates the system's
//! secrets and issues every certificate, and writes the directories ([`hosts`]). Invariant: this process never has the
//! CA's key or a system secret key. The directory appears complete or not at all, and nothing is overwritten.

pub mod hosts;
pub mod plan;
pub mod programs;
pub mod prometheus;
pub mod web;

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cinnabar_abe::seal::OperatorPublicKey;
use cinnabar_key_storage::control::{CertificateSpec, IssuedPem};
use cinnabar_key_storage::creation::{self, Creation};
use cinnabar_key_storage::opening::EncodedSecret;
use cinnabar_key_storage::passphrase::{PassphraseArgs, Source};
use cinnabar_runtime::file::{PRIVATE, PUBLIC};
use cinnabar_runtime::process::{config, failed};
use cinnabar_runtime::{Env, NodeName, ProcessError, Role, file};
use clap::Args;
use serde_json::{Value, json};

use self::hosts::{HostDirectory, in_tree, machines, put, roles};
use self::plan::{Directory, Host, HostRole, MACHINES, OPERATORS, PROMETHEUS, Plan};
use self::web::{WEB_DAYS, WebCertificate};
use crate::audit::AUDIT_FILE;

/// An example plan.
pub const EXAMPLE: &str = include_str!("bootstrap/example.toml");
/// Validity of the first certificates, in days: hosts may be installed weeks after this command ran.
const CERTIFICATE_DAYS: u32 = 30;
/// The program that creates the system's keys; it is installed next to this one.
const ISSUER: &str = "cinnabar-issuer";
/// Validity of the certificate of Prometheus, in days: no process renews it.
const SCRAPER_DAYS: u32 = 397;
/// File that marks a directory whose cluster was not created yet.
pub const NEW: &str = "new.cluster";
/// The file with the remaining steps.
const STEPS: &str = "next-steps";

/// `cinnabar-authority bootstrap`
#[derive(Args)]
pub struct Bootstrap {
    /// The plan (TOML); docs/production.md explains it.
    #[arg(value_name = "PLAN", required_unless_present = "example")]
    plan: Option<PathBuf>,
    /// New directory for the result, with one directory for each host.
    #[arg(long, value_name = "DIR", required_unless_present = "example")]
    out: Option<PathBuf>,
    /// Print an example plan.
    #[arg(long, conflicts_with_all = ["plan", "out"])]
    pub example: bool,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// File with a separate passphrase for the system secret keys, which is not kept on the authority's host.
    #[arg(long, value_name = "FILE")]
    system_passphrase_file: Option<PathBuf>,
    /// Operator's public key whose owner can open all sealed keys, too; may be repeated.
    #[arg(long, value_name = "KEY")]
    operator_key: Vec<OperatorPublicKey>,
}

/// Carries out a plan. Returns a summary of the new system, and the remaining steps.
///
/// # Errors
/// [`ProcessError`], with exit code 64 for a fault in the plan; no files are left behind.
pub fn run(command: &Bootstrap) -> Result<Value, ProcessError> {
    let (Some(path), Some(out)) = (&command.plan, &command.out) else {
        return Err(ProcessError { message: "name the plan, and the new directory with --out".to_owned(), code: 2 });
    };
    let env = Env::system();
    let plan = Plan::read(path).map_err(config)?;
    let web = match plan.authority.files(path) {
        Some((cert, key)) => {
            let read = WebCertificate::read(plan.authority.name(), &cert, &key, &env);
            read.map_err(|problem| config(format!("{}: {problem}", path.display())))?
        }
        None => WebCertificate::make(plan.authority.name(), &env).map_err(failed)?,
    };
    refuse_if_there(out)?;
    let draft = Draft::begin(out)?;
    System::make(&draft.path, &plan, command)?.write(&web).map_err(failed)?;
    let steps = steps(&plan, path, out, web.ca_pem.is_some());
    put(&draft.path.join(NEW), "", PUBLIC).map_err(failed)?;
    put(&draft.path.join(STEPS), &steps, PUBLIC).map_err(failed)?;
    draft.place()?;
    Ok(json!({
        "cluster": plan.cluster.to_string(),
        "directory": out.display().to_string(),
        "hosts": plan.hosts().len(),
        "operators": plan.operators().len(),
        "next_steps": steps,
    }))
}

fn refuse_if_there(out: &Path) -> Result<(), ProcessError> {
    match out.symlink_metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(failed(format!("{}: {error}", out.display()))),
        Ok(_) => Err(failed(format!("{}: already exists; name a new directory", out.display()))),
    }
}

// === The new directory ===

/// The new directory under a temporary name until it is complete. Dropping an incomplete one removes it.
struct Draft<'a> {
    path: PathBuf,
    out: &'a Path,
}

impl<'a> Draft<'a> {
    fn begin(out: &'a Path) -> Result<Self, ProcessError> {
        let wrong = |error: io::Error| failed(format!("{}: {error}", out.display()));
        let name = out.file_name().ok_or_else(|| wrong(io::ErrorKind::InvalidInput.into()))?;
        let path = out.with_file_name(format!(".{}.{}.new", name.to_string_lossy(), std::process::id()));
        // It will contain private keys.
        DirBuilder::new().mode(0o700).create(&path).map_err(wrong)?;
        Ok(Self { path, out })
    }

    fn place(self) -> Result<(), ProcessError> {
        refuse_if_there(self.out)?;
        let placed = fs::rename(&self.path, self.out).and_then(|()| File::open(file::directory(self.out))?.sync_all());
        placed.map_err(|error| failed(format!("{}: {error}", self.out.display())))
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        // After a success, this directory no longer exists.
        let _ = fs::remove_dir_all(&self.path);
    }
}

// === Its content ===

/// The new system's first certificates, and the directory that they are written to.
struct System<'a> {
    out: &'a Path,
    plan: &'a Plan,
    certificates: Vec<(CertificateSpec, IssuedPem)>,
}

impl<'a> System<'a> {
    fn make(out: &'a Path, plan: &'a Plan, command: &Bootstrap) -> Result<Self, ProcessError> {
        let passphrase = command.passphrase.source().read_new("the new system").map_err(failed)?;
        let other =
            command.system_passphrase_file.clone().map(|path| Source::File(path).read("the system secret keys"));
        let other = other.transpose().map_err(failed)?;
        let dir = keys(out, plan, plan.authority_host());
        file::make_directory(dir.parent().unwrap_or(&dir), file::PASSABLE).map_err(failed)?;
        let mut subjects = Vec::new();
        for host in plan.hosts() {
            subjects.extend(roles(host).into_iter().map(|(_, role)| (role, host.name().clone(), Some(host.address()))));
        }
        for name in plan.operators() {
            subjects.push((Role::Operator, name.clone(), None));
        }
        subjects.push((Role::Scraper, PROMETHEUS.parse().map_err(failed)?, None));
        // Stock TLS clients compare the address that they dial with the certificate.
        let spec = |(role, name, address): (Role, NodeName, Option<&str>)| {
            let ip = address.and_then(|address| address.parse::<std::net::IpAddr>().ok());
            let dns = Vec::from_iter(address.filter(|_| ip.is_none()).map(str::to_owned));
            let days = if role == Role::Scraper { SCRAPER_DAYS } else { CERTIFICATE_DAYS };
            CertificateSpec { role, name, dns, ip: Vec::from_iter(ip), days }
        };
        let creation = Creation {
            cluster: plan.cluster.clone(),
            dir,
            passphrase: EncodedSecret::of(&passphrase).map_err(failed)?,
            system_passphrase: other.as_ref().map(EncodedSecret::of).transpose().map_err(failed)?,
            operators: command.operator_key.iter().map(ToString::to_string).collect(),
            certificates: subjects.into_iter().map(spec).collect(),
        };
        let issued = create(&creation).map_err(|error| failed(format!("{ISSUER}: {error}")))?;
        for standby in plan.with(HostRole::Authority).skip(1) {
            copy_keys(&creation.dir, &keys(out, plan, standby)).map_err(failed)?;
        }
        Ok(Self { out, plan, certificates: creation.certificates.into_iter().zip(issued).collect() })
    }

    fn issued(&self, role: Role, name: &NodeName) -> Result<&IssuedPem, String> {
        let found = self.certificates.iter().find(|(spec, _)| spec.role == role && spec.name == *name);
        found.map(|(_, issued)| issued).ok_or_else(|| format!("{ISSUER} issued no certificate for {role} {name}"))
    }

    fn write(&self, web: &WebCertificate) -> Result<(), String> {
        for host in self.plan.hosts() {
            self.write_host(host, web)?;
        }
        for name in self.plan.operators() {
            self.write_operator(name)?;
        }
        let (directory, name) = (self.out.join(PROMETHEUS), PROMETHEUS.parse().map_err(|_| "invalid name")?);
        put_certificate(&directory, "scraper", self.issued(Role::Scraper, &name)?)?;
        prometheus::write(self.plan, &directory)?;
        machines(self.plan, self.out, web)
    }

    fn write_host(&self, host: &Host, web: &WebCertificate) -> Result<(), String> {
        let directory = HostDirectory { plan: self.plan, host, directory: self.out.join(host.name().as_str()) };
        for (_, role) in roles(host) {
            directory.add(role, self.issued(role, host.name())?)?;
        }
        if host.has(HostRole::Authority) {
            directory.add_authority(web)?;
        }
        directory.finish()
    }

    /// Writes a directory for `CINNABAR_HOME`: a certificate, and the context that uses it.
    fn write_operator(&self, name: &NodeName) -> Result<(), String> {
        let (plan, directory) = (self.plan, self.out.join(OPERATORS).join(name.as_str()));
        put_certificate(&directory, "operator", self.issued(Role::Operator, name)?)?;
        let mut context = json!({ "ca": "ca.pem", "cert": "operator.pem", "key": "operator.key" });
        for (field, addresses) in plan.context() {
            context[field] = addresses.into();
        }
        let cluster = plan.cluster.as_str();
        let contexts = json!({ "current": cluster, "contexts": { cluster: context } });
        put(&directory.join("contexts.json"), format!("{contexts:#}\n"), PRIVATE)
    }
}

fn put_certificate(directory: &Path, name: &str, issued: &IssuedPem) -> Result<(), String> {
    put(&directory.join("ca.pem"), &issued.ca, PUBLIC)?;
    put(&directory.join(format!("{name}.pem")), &issued.certificate, PUBLIC)?;
    put(&directory.join(format!("{name}.key")), issued.key.expose(), PRIVATE)
}

/// The sealed keys of an authority's host, in the new directory.
pub fn keys(out: &Path, plan: &Plan, host: &Host) -> PathBuf {
    in_tree(&out.join(host.name().as_str()), &plan.path(host, Directory::State).join("authority"))
}

/// Copies a new system's sealed keys and public files for another authority, which begins its own audit logs.
///
/// # Errors
/// Errors of the operating system.
pub fn copy_keys(from: &Path, to: &Path) -> io::Result<()> {
    file::make_directory(to, 0o711)?;
    for process in ["issuer", "serve"] {
        file::make_directory(&to.join(process), 0o700)?;
        for entry in fs::read_dir(from.join(process))? {
            let entry = entry?;
            if entry.file_name() != AUDIT_FILE {
                fs::copy(entry.path(), to.join(process).join(entry.file_name()))?;
            }
        }
    }
    Ok(())
}

/// Runs the issuer's program, which prints its own errors.
fn create(creation: &Creation) -> io::Result<Vec<IssuedPem>> {
    let program = std::env::current_exe()?.with_file_name(ISSUER);
    let mut child = Command::new(program).arg("create").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let (input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
    let issued = serde_json::to_writer(input, creation).map_err(io::Error::from).and_then(|()| creation::read(output));
    let status = child.wait()?;
    if status.success() { issued } else { Err(io::Error::other(status.to_string())) }
}

/// The remaining steps, as commands that can be copied.
fn steps(plan: &Plan, path: &Path, out: &Path, has_own_ca: bool) -> String {
    let [path, whole] = [path, out].map(|path| {
        let whole = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        whole.to_string_lossy().replace('\'', r"'\''")
    });
    let first = &plan.operators()[0];
    let mut text = format!("Next steps, in the new directory:\n     cd '{whole}'\n");
    text += "1. Install the hosts over SSH. They need the package `cinnabar`; authorities also `cinnabar-authority`.\n";
    text += &format!("     cinnabar-authority apply '{path}' --dir .\n");
    text += &format!("2. Look at the cluster as operator {first}.\n");
    text += &format!("     export CINNABAR_HOME=\"$PWD/{OPERATORS}/{first}\"\n     cinnabar status\n");
    let host = plan.authority_host();
    let keys = plan.path(host, Directory::State).join("authority");
    let machine = plan.inventory().machine.first().map_or("MACHINE".to_owned(), |machine| machine.id.to_string());
    text += &format!("3. Enrol each machine; for example {machine}, if that is also its hostname.\n");
    text += &format!("     ssh -t root@{} cinnabar-issuer unseal --dir {} --for 1h\n", host.address(), keys.display());
    text += &format!("     cinnabar machine token {machine} > {machine}.token\n");
    text += &format!("     scp -rp {MACHINES} {machine}.token root@{machine}:\n");
    text += &format!("     ssh root@{machine} sh {MACHINES}/install {machine}.token\n");
    text += &format!("4. Start Prometheus with {PROMETHEUS}/prometheus.yml.\n");
    text += &format!("Move each other operator's directory from `{OPERATORS}` to its owner: it has a private key.\n");
    if has_own_ca {
        let url = plan.url();
        text += &format!("Customers trust {url} by {MACHINES}/authority-ca.pem, which is valid for {WEB_DAYS} days.\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steps_keep_file_modes_and_quote_directories() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("plan.toml");
        fs::write(&path, EXAMPLE).unwrap();
        let text = steps(&Plan::read(&path).unwrap(), Path::new("/a plan"), Path::new("/bob's hosts"), false);
        for command in [r"cd '/bob'\''s hosts'", "apply '/a plan' --dir .", "scp -rp machines "] {
            assert!(text.contains(command), "{command}: {text}");
        }
    }
}
