//! `xebec store` in the place of etcd: the command lines of Compose files, and etcd's TLS flags.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::binary::binary;
use e2e::{Output, Scenario, eventually};
use testbed::process::ChildGuard;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario { name: "store_flags::compose_files", run: compose_files },
    Scenario { name: "store_flags::automatic_tls", run: automatic_tls },
    Scenario { name: "store_flags::client_tls_policy", run: client_tls_policy },
];

const READY: Duration = Duration::from_secs(20);
const PUT: &str = r#"-d {"key":"YQ==","value":"Yg=="}"#;

fn store(dir: &Path, flags: &str) -> Result<Command> {
    let mut command = Command::new(binary()?);
    command.current_dir(dir).arg("store").args(flags.split_whitespace());
    Ok(command)
}

fn start(command: &mut Command, log: &Path) -> Result<ChildGuard> {
    Ok(ChildGuard(command.stderr(File::create(log)?).spawn()?))
}

/// Returns the log once it says that the member serves.
fn await_ready(log: &Path) -> Result<String> {
    eventually("the member is ready", READY, || {
        let text = fs::read_to_string(log)?;
        ensure!(text.contains("ready to serve client requests"), "{text}");
        Ok(text)
    })
}

fn curl(dir: &Path, args: &str) -> Result<Output> {
    let mut command = Command::new("curl");
    command.current_dir(dir).args(["-sS", "--fail", "--max-time", "20"]).args(args.split_whitespace());
    Ok(command.output()?.into())
}

/// Milvus passes flags with one dash, Patroni listens for peers on all addresses, and APISIX enables the v2 API.
fn compose_files() -> Result<()> {
    let tmp = tempfile::tempdir()?;
    let (dir, log) = (tmp.path(), tmp.path().join("log"));
    let flags = "-advertise-client-urls=http://127.0.0.1:2379 -listen-client-urls http://0.0.0.0:2379 --data-dir data";
    let mut command = store(dir, flags)?;
    command.env("ETCD_LISTEN_PEER_URLS", "http://0.0.0.0:2380").env("ETCD_ENABLE_V2", "true");
    let refusal = Output::from(command.output()?).rejected()?;
    ensure!(refusal.contains("XEBEC_ALLOW_PLAINTEXT=true") && !dir.join("data").exists(), "{refusal}");

    let _member = start(command.env("XEBEC_ALLOW_PLAINTEXT", "true"), &log)?;
    let text = await_ready(&log)?;
    ensure!(
        text.contains("ignoring ETCD_ENABLE_V2") && text.contains("serving unencrypted traffic"),
        "{text}"
    );
    for prefix in ["v3", "v3beta", "v3alpha"] {
        let response = curl(dir, &format!("http://127.0.0.2:2379/{prefix}/kv/put {PUT}"))?.ok()?;
        ensure!(response.contains("revision"), "{prefix}: {response}");
    }
    Ok(())
}

fn automatic_tls() -> Result<()> {
    let tmp = tempfile::tempdir()?;
    let (dir, mut members) = (tmp.path(), Vec::new());
    for n in [1, 2] {
        let flags = format!(
            "--name m{n} --auto-tls --peer-auto-tls --initial-cluster m1=https://127.0.0.1:2380,m2=https://127.0.0.2:2380 \
             --listen-peer-urls https://127.0.0.{n}:2380 --initial-advertise-peer-urls https://127.0.0.{n}:2380 \
             --listen-client-urls https://127.0.0.{n}:2379 --tls-min-version TLS1.2 --tls-min-version TLS1.3"
        );
        members.push(start(&mut store(dir, &flags)?, &dir.join(format!("{n}.log")))?);
    }
    let text = await_ready(&dir.join("2.log"))?;
    ensure!(text.contains("authenticates nobody"), "{text}");
    curl(dir, &format!("--insecure https://127.0.0.2:2379/v3/kv/put {PUT}"))?.ok()?;
    curl(dir, "--insecure --tls-max 1.2 https://127.0.0.2:2379/version")?.rejected().map(drop)
}

fn client_tls_policy() -> Result<()> {
    const CERTIFICATES: &str = r"set -e
        new='openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1'
        $new -subj /CN=ca -keyout ca.key -out ca.crt
        for leaf in server=IP:127.0.0.1 allowed=DNS:app revoked=DNS:app other=DNS:other; do
          name=${leaf%=*}
          $new -subj /CN=$name -keyout $name.key -out $name.crt -CA ca.crt -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=${leaf#*=}
        done
        printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=1\n' >ca.conf
        touch index
        ca='openssl ca -config ca.conf -cert ca.crt -keyfile ca.key'
        $ca -revoke revoked.crt
        $ca -gencrl | openssl crl -outform DER -out revoked.crl";
    let tmp = tempfile::tempdir()?;
    let (dir, log) = (tmp.path(), tmp.path().join("log"));
    Output::from(Command::new("sh").args(["-c", CERTIFICATES]).current_dir(dir).output()?).ok()?;
    let flags = "--listen-client-urls https://127.0.0.1:2379 --cert-file server.crt --key-file server.key \
        --trusted-ca-file ca.crt --client-crl-file revoked.crl --client-cert-allowed-hostname app \
        --tls-max-version TLS1.2 --cipher-suites TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305,TLS_RSA_WITH_AES_128_CBC_SHA";
    let misspelled = Output::from(store(dir, &format!("{flags},TLS_BEST"))?.output()?).rejected()?;
    ensure!(misspelled.contains("unexpected TLS cipher suite \"TLS_BEST\""), "{misspelled}");

    let _member = start(&mut store(dir, flags)?, &log)?;
    let text = await_ready(&log)?;
    ensure!(text.contains("ignoring obsolete cipher suites"), "{text}");
    for (client, options, is_accepted) in [
        ("allowed", "", true),
        ("allowed", "--ciphers ECDHE-ECDSA-CHACHA20-POLY1305", true),
        ("allowed", "--ciphers ECDHE-ECDSA-AES128-GCM-SHA256", false),
        ("allowed", "--tlsv1.3", false),
        ("revoked", "", false),
        ("other", "", false),
    ] {
        let identity = format!("--cacert ca.crt --cert {client}.crt --key {client}.key");
        let output = curl(dir, &format!("{identity} {options} https://127.0.0.1:2379/version"))?;
        ensure!((output.code == 0) == is_accepted, "{client} {options}: {output:?}");
    }
    Ok(())
}
