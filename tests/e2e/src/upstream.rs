//! Upstream's kube-apiserver, and the keys of a cluster as kubeadm and k3s lay them out.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use testbed::ports::free_url;
use testbed::process::ChildGuard;

use crate::api::Api;
use crate::programs;
use crate::scenario::eventually;

const READY: Duration = Duration::from_secs(180);

/// Returns the path of a program of `scripts/upstream`, building it on first use, which can take minutes.
pub fn program(name: &str) -> Result<PathBuf> {
    Ok(programs::install("upstream", &[name])?.join("bin").join(name))
}

/// Writes CAs, a ServiceAccount key, a serving certificate and `admin.crt` to `dir`. `key` is the openssl command
/// that generates a key, and `names` are those of the server CA, the client CA and the ServiceAccount key.
fn write_pki(dir: &Path, key: &str, names: [&str; 3]) -> Result<()> {
    let script = r#"set -e
        for name in $1 $2 admin apiserver; do openssl $0 > $name.key; done
        openssl genrsa -traditional -out $3.key 2048
        for name in $1 $2; do openssl req -x509 -key $name.key -subj /CN=$name -out $name.crt; done
        leaf() {
          openssl req -x509 -key $1.key -CA $2.crt -CAkey $2.key -subj $3 -out $1.crt \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1
        }
        leaf admin $2 /O=system:masters/CN=admin
        leaf apiserver $1 /CN=kube-apiserver"#;
    fs::create_dir_all(dir)?;
    let output = Command::new("sh").args(["-c", script, key]).args(names).current_dir(dir).output()?;
    ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Writes keys with kubeadm's names and types: one CA, and RSA in PKCS #1.
pub fn write_kubeadm_pki(dir: &Path) -> Result<()> {
    write_pki(dir, "genrsa -traditional 2048", ["ca", "ca", "sa"])
}

/// Writes keys with k3s's names and types: two CAs, and ECDSA in SEC 1.
pub fn write_k3s_pki(dir: &Path) -> Result<()> {
    write_pki(dir, "ecparam -name prime256v1 -genkey -noout", ["server-ca", "client-ca", "service"])
}

/// A kube-apiserver without controllers, killed on drop.
pub struct KubeApiServer {
    _server: ChildGuard,
    /// A client with the admin's credentials.
    pub api: Api,
}

impl KubeApiServer {
    /// Starts the server with the keys of [`write_kubeadm_pki`], and waits until it is ready.
    pub fn start(pki: &Path, etcd_servers: &str, flags: &[String]) -> Result<KubeApiServer> {
        let (url, log_path) = (free_url("https")?, pki.with_extension("log"));
        let log = File::create(&log_path)?;
        let mut command = Command::new(program("kube-apiserver")?);
        command.current_dir(pki).args(["--etcd-servers", etcd_servers]).args(flags);
        command.args(["--secure-port", url.rsplit(':').next().unwrap_or_default()]).args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--enable-aggregator-routing",
            "--authorization-mode=RBAC",
            "--disable-admission-plugins=ServiceAccount",
            "--service-cluster-ip-range=10.96.0.0/12",
            "--client-ca-file=ca.crt",
            "--tls-cert-file=apiserver.crt",
            "--tls-private-key-file=apiserver.key",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            "--service-account-key-file=sa.key",
            "--service-account-signing-key-file=sa.key",
        ]);
        let server = ChildGuard(command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?);
        let api = Api::new(&url, pki, "ca.crt")?;
        eventually("kube-apiserver is ready", READY, || {
            // Polling at the usual rate would slow down its start.
            std::thread::sleep(Duration::from_millis(500));
            api.get("/readyz")
        })
        .with_context(|| fs::read_to_string(&log_path).unwrap_or_default())?;
        Ok(KubeApiServer { _server: server, api })
    }
}
