//! Replaces the cluster's three CAs in one master's PKI directory (ADR 13). The counterparts are `k3s certificate
//! rotate-ca` and Kubernetes' manual CA rotation.
//!
//! | phase | `NAME.crt` | `NAME.key` | `NAME-chain.crt` |
//! |---|---|---|---|
//! | prepared | old, new | old | unchanged |
//! | switched | new, old | new | new signed by old, then old |
//! | finished | new | new | the same |
//!
//! A phase is first recorded in one file, from which the others are derived, so [`resume`] completes it after a crash.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;

use crate::files;
use crate::pki::encryption_keys;
use crate::pki::x509::{self, CertKeyPair, CertificateAuthority};

/// The base names of the CAs' files.
pub(crate) const CAS: [&str; 3] = ["ca", "peer-ca", "etcd-ca"];
const FILE: &str = "ca-rotation";
/// The number of certificates of earlier rotations that stay in a chain.
const HISTORY_MAX: usize = 8;
const PEM_END: &str = "-----END CERTIFICATE-----";

/// The new CAs, in the order of [`CAS`].
pub type NewCas = [CertKeyPair; 3];

/// The progress of a rotation on one master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The new CAs are trusted, but do not sign.
    Prepared,
    /// The new CAs sign, and the old ones are still trusted.
    Switched,
    /// The old CAs are no longer trusted.
    Finished,
}

/// A rotation in progress.
#[derive(Serialize, Deserialize)]
pub struct Rotation {
    /// The fingerprint of the new API CA.
    pub id: String,
    /// How far the rotation has advanced on this master.
    pub phase: Phase,
    cas: BTreeMap<String, Replacement>,
}

#[derive(Serialize, Deserialize)]
struct Replacement {
    old: CertKeyPair,
    new: CertKeyPair,
    chain: String,
}

/// Generates new CAs. `api_ca` is the operator's own replacement for the API CA.
pub fn generate(api_ca: Option<CertKeyPair>, now: OffsetDateTime) -> Result<NewCas> {
    let generate = |name: &str| x509::generate_ca(&format!("xebec-{name}@{}", now.unix_timestamp()), now);
    let [api, peer, etcd] = CAS;
    Ok([api_ca.map_or_else(|| generate(api), Ok)?, generate(peer)?, generate(etcd)?])
}

fn chain_file(pki: &Path, name: &str) -> PathBuf {
    pki.join(format!("{name}-chain.crt"))
}

/// Returns the certificates that link the CA `name` to its predecessors. A master appends them to its own, so that
/// clients and join tokens that know only an earlier CA can still verify it.
pub fn chain(pki: &Path, name: &str) -> Result<String> {
    let path = chain_file(pki, name);
    if path.exists() { files::read_to_string(&path) } else { Ok(String::new()) }
}

/// Splits a bundle into its certificates.
fn blocks(bundle: &str) -> impl Iterator<Item = &str> {
    bundle.split_inclusive(PEM_END).filter(|block| block.ends_with(PEM_END)).map(str::trim)
}

fn join<'a>(blocks: impl Iterator<Item = &'a str>) -> String {
    blocks.flat_map(|block| [block, "\n"]).collect()
}

impl Replacement {
    /// Fails unless clients that trust only `old` can verify the certificates of `new`.
    fn new(old: CertKeyPair, new: CertKeyPair, history: &str, now: OffsetDateTime) -> Result<Replacement> {
        CertificateAuthority::from_pair(&new).context("invalid new CA")?;
        ensure!(x509::with_first(&new.cert, |it| it.is_ca())?, "the new certificate is not a CA");
        let is_valid = x509::validity(&new.cert)?.contains(&now.unix_timestamp());
        ensure!(is_valid, "the new CA has expired or is not valid yet");
        let (trusted, added) = (x509::certificates(&old.cert)?, x509::certificates(&new.cert)?);
        ensure!(trusted.first() != added.first(), "the cluster already uses this CA");
        let issuing = x509::issuing_cas([trusted.clone(), added.clone()].concat());
        ensure!(
            trusted.first().into_iter().chain(added.first()).all(|ca| issuing.contains(ca)),
            "one of the new and the current CA has issued the other; use an independent CA"
        );
        let public_key = |pem: &str| x509::with_first(pem, |it| it.public_key().raw.to_vec());
        let mut cross_signed = String::new();
        if !added.iter().any(|ca| trusted.contains(ca)) && public_key(&old.cert)? != public_key(&new.cert)? {
            let depth =
                x509::with_first(&old.cert, |it| it.basic_constraints().ok()??.value.path_len_constraint)?;
            ensure!(
                depth != Some(0),
                "the current CA may not sign another CA (pathlen:0), so existing clients could not verify the new \
                 one; pass an intermediate CA of the same root with --cert and --key"
            );
            cross_signed = CertificateAuthority::from_pair(&old)?.cross_sign(&new, now)?;
        }
        // OpenSSL follows the first certificate with the right name, which must not be a self-signed one.
        let chain =
            join(blocks(&cross_signed).chain(blocks(&old.cert)).chain(blocks(history).take(HISTORY_MAX)));
        Ok(Replacement { old, new, chain })
    }
}

impl Rotation {
    /// Returns the rotation that is in progress in `pki`.
    pub fn read(pki: &Path) -> Result<Option<Rotation>> {
        let path = pki.join(FILE);
        path.exists().then(|| files::read_json(&path)).transpose()
    }

    /// Returns the old and the new API CA while both are trusted.
    pub fn api_cas(&self) -> Option<[&CertKeyPair; 2]> {
        self.cas.get(CAS[0]).filter(|_| self.phase != Phase::Finished).map(|ca| [&ca.old, &ca.new])
    }

    fn commit(&self, pki: &Path) -> Result<()> {
        files::write_secret(&pki.join(FILE), &serde_json::to_vec(self)?)?;
        self.write_files(pki)
    }

    fn write_files(&self, pki: &Path) -> Result<()> {
        for (name, Replacement { old, new, chain }) in &self.cas {
            let (signer, other) = match self.phase {
                Phase::Prepared => (old, new.cert.as_str()),
                Phase::Switched => (new, old.cert.as_str()),
                Phase::Finished => (new, ""),
            };
            if self.phase != Phase::Prepared {
                files::write(&chain_file(pki, name), chain.as_bytes())?;
            }
            let cert = join(blocks(&signer.cert).chain(blocks(other)));
            x509::write_pair(pki, name, &CertKeyPair { cert, key: signer.key.clone() })?;
        }
        if self.phase == Phase::Finished {
            fs::remove_file(pki.join(FILE))?;
        }
        Ok(())
    }
}

/// Starts to trust `new`, in place of the CAs of any rotation that has only been prepared.
pub fn prepare(pki: &Path, new: NewCas, now: OffsetDateTime) -> Result<()> {
    let mut earlier = Rotation::read(pki)?;
    ensure!(
        earlier.as_ref().is_none_or(|earlier| earlier.phase == Phase::Prepared),
        "another CA rotation is in progress; run `xebec certs rotate --finish` first"
    );
    let mut rotation =
        Rotation { id: x509::fingerprint(&new[0].cert)?, phase: Phase::Prepared, cas: BTreeMap::new() };
    for (name, new) in CAS.into_iter().zip(new) {
        let old = match earlier.as_mut().and_then(|earlier| earlier.cas.remove(name)) {
            Some(replacement) => replacement.old,
            None => x509::read_pair(&pki.join(format!("{name}.crt")), &pki.join(format!("{name}.key")))?,
        };
        rotation.cas.insert(name.to_owned(), Replacement::new(old, new, &chain(pki, name)?, now)?);
    }
    encryption_keys::keep_derived(pki)?;
    rotation.commit(pki)
}

/// Moves the rotation `id` forward to `phase`. Repeating this has no effect.
pub fn advance(pki: &Path, id: &str, phase: Phase) -> Result<()> {
    let Some(rotation) = Rotation::read(pki)?.filter(|rotation| rotation.id == id) else {
        let current = x509::fingerprint(&files::read_to_string(&pki.join("ca.crt"))?)?;
        ensure!(
            current == id,
            "this master missed the start of the CA rotation; remove it with `xebec member remove` and join it again"
        );
        return Ok(());
    };
    Rotation { phase: phase.max(rotation.phase), ..rotation }.commit(pki)
}

/// Completes the phase that was last recorded in `pki`, if any.
pub(crate) fn resume(pki: &Path) -> Result<()> {
    Rotation::read(pki)?.map_or(Ok(()), |rotation| rotation.write_files(pki))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;
    use crate::pki::cluster_cas::{ClusterCas, issue_for_master};
    use crate::pki::x509::Subject;

    /// Returns whether a client with the bundle `ca` accepts `leaf`.
    fn accepts(ca: &str, leaf: &CertKeyPair) -> Result<bool> {
        let tmp = tempfile::tempdir()?;
        fs::write(tmp.path().join("ca"), ca)?;
        fs::write(tmp.path().join("leaf"), &leaf.cert)?;
        Ok(x509::ensure_signed(&tmp.path().join("leaf"), &tmp.path().join("ca")).is_ok())
    }

    #[test]
    fn old_certificates_work_until_the_finish_and_old_clients_beyond_it() -> Result<()> {
        let (tmp, now) = (tempfile::tempdir()?, OffsetDateTime::now_utc());
        let pki = tmp.path();
        ClusterCas::load_or_create(pki, now)?;
        let bundle = || files::read_to_string(&pki.join("ca.crt"));
        let issue = || issue_for_master(pki, "ca", &Subject::default(), now);
        let (first_bundle, first_roots) = (bundle()?, encryption_keys::load(pki)?.roots);
        for round in 0..2 {
            let (old, now) = (issue()?, now + time::Duration::seconds(round));
            prepare(pki, generate(None, now)?, now)?;
            let new_cas = generate(None, now)?;
            let id = x509::fingerprint(&new_cas[0].cert)?;
            prepare(pki, new_cas, now)?;
            assert_eq!(blocks(&bundle()?).count(), 2, "the abandoned CA is not trusted");
            assert!(
                x509::is_issued_by(&issue()?.cert, &bundle()?) && x509::is_issued_by(&old.cert, &bundle()?)
            );
            assert!(advance(pki, "another", Phase::Switched).is_err());

            let before_crash = bundle()?;
            advance(pki, &id, Phase::Switched)?;
            fs::write(pki.join("ca.crt"), before_crash)?;
            assert!(issue().is_err(), "the key does not match");
            resume(pki)?;
            let new = issue()?;
            assert!(accepts(&bundle()?, &old)? && !x509::is_issued_by(&old.cert, &bundle()?));
            assert!(prepare(pki, generate(None, now)?, now).is_err());

            advance(pki, &id, Phase::Finished)?;
            advance(pki, &id, Phase::Finished)?;
            assert!(Rotation::read(pki)?.is_none() && !accepts(&bundle()?, &old)?);
            assert!(accepts(&bundle()?, &new)? && accepts(&first_bundle, &new)?);
        }
        let roots = encryption_keys::load(pki)?.roots;
        assert!(first_roots.iter().all(|first| roots.iter().any(|root| root.id() == first.id())));
        Ok(())
    }

    #[test]
    fn a_ca_that_cannot_cross_sign_is_replaced_only_under_its_root() -> Result<()> {
        let now = OffsetDateTime::now_utc();
        let root = x509::generate_ca("root", now)?;
        let intermediate = |name: &str| -> Result<CertKeyPair> {
            let (key, mut params) = (KeyPair::generate()?, CertificateParams::default());
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            let issuer = Issuer::from_ca_cert_pem(&root.cert, KeyPair::from_pem(&root.key)?)?;
            Ok(CertKeyPair {
                cert: params.signed_by(&key, &issuer)?.pem() + &root.cert,
                key: key.serialize_pem(),
            })
        };
        let old = intermediate("old")?;
        let replace =
            |new| Replacement::new(old.clone(), new, "", now).map(drop).map_err(|it| format!("{it:#}"));
        assert_eq!(replace(intermediate("new")?), Ok(()));
        let leaf =
            CertificateAuthority::from_pair(&root)?.issue(&Subject::default(), x509::LEAF_LIFETIME, now)?;
        for (new, expected) in [
            (x509::generate_ca("other", now)?, "pathlen:0"),
            (CertKeyPair { key: root.key.clone(), ..intermediate("new")? }, "does not belong"),
            (old.clone(), "already uses"),
            (root.clone(), "has issued the other"),
            (leaf, "not a CA"),
        ] {
            let error = replace(new).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        let late =
            Replacement::new(old, x509::generate_ca("other", now)?, "", now + x509::CA_LIFETIME * 2_i32);
        assert!(late.is_err_and(|error| error.to_string().contains("expired")));
        Ok(())
    }
}
