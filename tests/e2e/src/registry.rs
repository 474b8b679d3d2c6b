//! A local image registry, stopped on drop.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;

/// A plain-HTTP registry that serves `busybox:1` and `busybox:2`.
pub struct Registry {
    dir: PathBuf,
    address: String,
}

impl Registry {
    /// Starts a registry on `address`, such as `10.0.0.1:5000`, with its data in `dir`.
    pub fn start(dir: PathBuf, address: &str) -> Result<Registry> {
        let registry = Registry { dir, address: address.to_owned() };
        registry.run("start", &[address])?;
        Ok(registry)
    }

    /// Serves the same images on a second port that requires the credentials `reader:reader`, and returns
    /// that address.
    pub fn lock(&self) -> Result<String> {
        self.serve("lock", 5001)
    }

    /// Like [`Registry::lock`], but over TLS. Also returns the path of the self-signed certificate.
    pub fn secure(&self) -> Result<(String, PathBuf)> {
        Ok((self.serve("secure", 5002)?, self.dir.join("tls.crt")))
    }

    fn serve(&self, action: &str, port: u16) -> Result<String> {
        let (host, _) = self.address.split_once(':').context("the registry address has no port")?;
        let address = format!("{host}:{port}");
        self.run(action, &[&address])?;
        Ok(address)
    }

    /// Returns the reference of `busybox:1`.
    pub fn image(&self) -> String {
        format!("{}/busybox:1", self.address)
    }

    /// Pushes the image `name:1`, whose entry point is a static `program` with `args`, and returns its reference.
    pub fn push_program(&self, name: &str, program: &Path, args: &[&str]) -> Result<String> {
        let layer = tempfile::tempdir()?;
        std::fs::set_permissions(layer.path(), Permissions::from_mode(0o755))?;
        std::fs::copy(program, layer.path().join("program"))?;
        let entry_point = [&["/program"], args].concat();
        let config = json!({"Entrypoint": entry_point, "User": "1000"}).to_string();
        self.run("push", &[&self.address, &format!("{name}:1"), &config, &layer.path().to_string_lossy()])?;
        Ok(format!("{}/{name}:1", self.address))
    }

    /// Runs the script behind `make registry`.
    fn run(&self, action: &str, args: &[&str]) -> Result<()> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/registry");
        let output = Command::new(script).arg(action).arg(&self.dir).args(args).output();
        let output = output.context("failed to start the registry script")?;
        ensure!(output.status.success(), "registry: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        let _ = self.run("stop", &[]);
    }
}
