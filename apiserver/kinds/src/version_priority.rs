//! The order of API versions. The upstream counterpart is `k8s.io/apimachinery/pkg/version`.

/// Returns a key that orders versions by priority: GA above beta above alpha, then by major and minor number.
/// Versions that do not follow the Kubernetes pattern yield `None`, which is the lowest.
pub fn version_priority(version: &str) -> Option<(u8, u32, u32)> {
    let version = version.strip_prefix('v')?;
    for (stability, label) in [(0, "alpha"), (1, "beta")] {
        if let Some((major, minor)) = version.split_once(label) {
            return Some((stability, major.parse().ok()?, minor.parse().ok()?));
        }
    }
    Some((2, version.parse().ok()?, 0))
}
