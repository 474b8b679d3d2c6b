//! The pause (sandbox) image, whose process holds a pod's namespaces open across container restarts. It
//! replaces upstream's `registry.k8s.io/pause`.
//!
//! The image is generated in memory, so a node needs neither a registry nor a host file for it. The binary
//! ignores SIGCHLD, which makes the kernel reap orphans in a shared PID namespace, and then sleeps until SIGTERM or
//! SIGINT arrives. It has to block them and wait for them, because the kernel discards signals that process 1 does not expect.

use serde_json::json;
use sha2::{Digest, Sha256};

/// The reserved `.invalid` domain guarantees that this image is never pulled.
pub(crate) const PAUSE_IMAGE: &str = "xebec.invalid/pause:1";

/// Load address of the binary.
const BASE: u64 = 0x40_0000;
/// Size of the ELF header plus one program header, in bytes.
const HEADERS: u64 = 64 + 56;
/// Size of the sigaction struct, which the set of the signals that end the process follows.
const ACTION_BYTES: u64 = 32;

/// A content-addressed OCI blob.
pub(crate) struct Blob {
    pub(crate) media_type: &'static str,
    pub(crate) digest: String,
    pub(crate) bytes: Vec<u8>,
}

/// The blobs of a single-layer OCI image.
pub(crate) struct Image {
    pub(crate) layer: Blob,
    pub(crate) config: Blob,
    pub(crate) manifest: Blob,
}

impl Blob {
    fn new(media_type: &'static str, bytes: Vec<u8>) -> Blob {
        Blob { media_type, digest: digest(&bytes), bytes }
    }
}

/// Builds the pause image for the host architecture, or returns `None` if that is unsupported.
pub(crate) fn image() -> Option<Image> {
    let (machine, architecture, code): (u16, &str, Vec<u8>) = match std::env::consts::ARCH {
        "x86_64" => (62, "amd64", code_x86_64()),
        "aarch64" => (183, "arm64", code_aarch64()),
        _ => return None,
    };
    Some(image_of("pause", &elf(machine, &code), architecture, "65535:65535"))
}

/// Builds an image whose only file is its entrypoint.
pub(crate) fn image_of(path: &str, program: &[u8], architecture: &str, user: &str) -> Image {
    let layer = Blob::new("application/vnd.oci.image.layer.v1.tar", tar(path, program));
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": { "Entrypoint": [format!("/{path}")], "User": user },
        "rootfs": { "type": "layers", "diff_ids": [layer.digest] },
    });
    let config = Blob::new("application/vnd.oci.image.config.v1+json", config.to_string().into_bytes());
    let describe = |blob: &Blob| json!({ "mediaType": blob.media_type, "digest": blob.digest, "size": blob.bytes.len() });
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": describe(&config),
        "layers": [describe(&layer)],
    });
    let manifest = Blob::new("application/vnd.oci.image.manifest.v1+json", manifest.to_string().into_bytes());
    Image { layer, config, manifest }
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Returns machine code that calls `rt_sigaction(SIGCHLD, {SIG_IGN}, NULL, 8)` and `rt_sigprocmask(SIG_BLOCK, set, NULL, 8)`,
/// repeats `rt_sigtimedwait(set, NULL, NULL, 8)` until it succeeds, and calls `exit(0)`.
fn code_x86_64() -> Vec<u8> {
    const LEN: u64 = 61;
    let mut code = vec![0xbf, 17, 0, 0, 0]; // mov edi, SIGCHLD
    code.push(0xbe); // mov esi, address of the sigaction struct
    code.extend(u32_of(action_at(LEN)).to_le_bytes());
    code.extend([0x31, 0xd2]); // xor edx, edx
    code.extend([0x41, 0xba, 8, 0, 0, 0]); // mov r10d, 8
    code.extend([0xb8, 13, 0, 0, 0]); // mov eax, rt_sigaction
    code.extend([0x0f, 0x05]); // syscall
    code.extend([0x31, 0xff]); // xor edi, edi
    code.extend([0x83, 0xc6, ACTION_BYTES as u8]); // add esi, to the signal set
    code.extend([0xb8, 14, 0, 0, 0]); // mov eax, rt_sigprocmask
    code.extend([0x0f, 0x05]); // syscall
    code.extend([0x89, 0xf7]); // mov edi, esi
    code.extend([0x31, 0xf6]); // xor esi, esi
    code.extend([0xb8, 128, 0, 0, 0]); // mov eax, rt_sigtimedwait
    code.extend([0x0f, 0x05]); // syscall
    code.extend([0x85, 0xc0]); // test eax, eax
    code.extend([0x78, 0xf5]); // js to "mov eax, rt_sigtimedwait"
    code.extend([0x31, 0xff]); // xor edi, edi
    code.extend([0xb8, 60, 0, 0, 0]); // mov eax, exit
    code.extend([0x0f, 0x05]); // syscall
    assert_eq!(code.len() as u64, LEN);
    code
}

/// Returns the aarch64 equivalent.
fn code_aarch64() -> Vec<u8> {
    const LEN: u64 = 20 * 4;
    let action = u32_of(action_at(LEN));
    let mov = |register: u32, value: u32| 0xd280_0000 | (value << 5) | register;
    let instructions: [u32; 20] = [
        mov(0, 17),
        mov(1, action & 0xffff),
        0xf2a0_0000 | ((action >> 16) << 5) | 1, // movk x1, high half
        mov(2, 0),
        mov(3, 8),
        mov(8, 134), // rt_sigaction
        0xd400_0001, // svc #0
        mov(0, 0),
        0x9100_8021, // add x1, x1, #32, to the signal set
        mov(8, 135), // rt_sigprocmask
        0xd400_0001, // svc #0
        0xaa01_03e4, // mov x4, x1
        mov(1, 0),
        mov(8, 137), // rt_sigtimedwait
        0xaa04_03e0, // mov x0, x4
        0xd400_0001, // svc #0
        0xb7ff_ffc0, // tbnz x0, #63, to "mov x0, x4"
        mov(0, 0),
        mov(8, 93),  // exit
        0xd400_0001, // svc #0
    ];
    instructions.iter().flat_map(|instruction| instruction.to_le_bytes()).collect()
}

/// Returns the address of the sigaction struct that follows `code_len` bytes of code.
fn action_at(code_len: u64) -> u64 {
    (BASE + HEADERS + code_len).next_multiple_of(8)
}

fn u32_of(address: u64) -> u32 {
    u32::try_from(address).expect("load address is below 4 GiB")
}

/// Builds a static single-segment executable: headers, code, a sigaction struct with handler SIG_IGN and a signal set.
fn elf(machine: u16, code: &[u8]) -> Vec<u8> {
    let action = action_at(code.len() as u64) - BASE;
    let size = action + ACTION_BYTES + 8;
    let mut file = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    file.extend(2u16.to_le_bytes()); // ET_EXEC
    file.extend(machine.to_le_bytes());
    file.extend(1u32.to_le_bytes());
    file.extend((BASE + HEADERS).to_le_bytes()); // entry
    file.extend(64u64.to_le_bytes()); // program headers follow
    file.extend(0u64.to_le_bytes()); // no sections
    file.extend(0u32.to_le_bytes());
    for field in [64u16, 56, 1, 0, 0, 0] {
        file.extend(field.to_le_bytes());
    }
    file.extend(1u32.to_le_bytes()); // PT_LOAD
    file.extend(5u32.to_le_bytes()); // PF_R | PF_X
    for field in [0, BASE, BASE, size, size, 0x1_0000] {
        file.extend(u64::to_le_bytes(field));
    }
    file.extend(code);
    file.resize(action as usize, 0);
    file.push(1); // SIG_IGN; flags, restorer and mask are zero
    file.resize((action + ACTION_BYTES) as usize, 0);
    file.extend(0x4002u64.to_le_bytes()); // SIGTERM and SIGINT
    file
}

/// Builds a ustar archive containing one executable file.
fn tar(name: &str, content: &[u8]) -> Vec<u8> {
    let mut header = vec![0u8; 512];
    let mut put = |at: usize, text: &[u8]| header[at..at + text.len()].copy_from_slice(text);
    put(0, name.as_bytes());
    put(100, b"0000755\0");
    put(108, b"0000000\0");
    put(116, b"0000000\0");
    put(124, format!("{:011o}\0", content.len()).as_bytes());
    put(136, b"00000000000\0");
    put(148, b"        ");
    put(156, b"0");
    put(257, b"ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    header.extend(content);
    header.resize(512 + content.len().next_multiple_of(512) + 1024, 0);
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::os::unix::fs::PermissionsExt;
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;

    #[test]
    fn pause_binary_runs_until_sigterm() -> Result<(), Box<dyn std::error::Error>> {
        let image = image().expect("host architecture is supported");
        let layer = &image.layer.bytes;
        let size = usize::from_str_radix(std::str::from_utf8(&layer[124..135])?, 8)?;
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("pause");
        std::fs::write(&path, &layer[512..512 + size])?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        let mut child = loop {
            match Command::new(&path).stdin(Stdio::null()).spawn() {
                // A child forked by a concurrent test may still hold the file open for writing.
                Err(error) if error.kind() == std::io::ErrorKind::ExecutableFileBusy => {
                    std::thread::sleep(Duration::from_millis(5));
                }
                started => break started?,
            }
        };
        std::thread::sleep(Duration::from_millis(50));
        let stat = format!("/proc/{}/stat", child.id());
        while !std::fs::read_to_string(&stat)?.contains("(pause) S") {
            assert_eq!(child.try_wait()?, None, "pause exited unexpectedly");
            std::thread::sleep(Duration::from_millis(5));
        }
        kill(Pid::from_raw(child.id().try_into()?), Signal::SIGTERM)?;
        // A process that the signal's default action ends has no exit code, and would survive as process 1.
        assert_eq!(child.wait()?.code(), Some(0));
        Ok(())
    }
}
