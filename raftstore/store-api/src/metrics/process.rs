//! The standard `process_*` metrics, read from procfs. The counterpart is client_golang's process collector.

use prometheus_client::registry::Registry;

use crate::metrics::scrape::register_collector;

/// Registers resident memory, CPU time, start time and open file descriptors. A value that cannot be read is omitted.
pub fn register_process(registry: &mut Registry) {
    register_collector(registry, |scrape| {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        if let Some(bytes) = resident_bytes(&read("status")) {
            scrape.gauge("process_resident_memory_bytes", "Resident set size in bytes.", bytes)?;
        }
        if let Some(seconds) = cpu_seconds(&read("stat")) {
            scrape.counter("process_cpu_seconds_total", "User and system CPU time in seconds.", seconds)?;
        }
        if let Some(seconds) =
            start_time(&read("stat"), &std::fs::read_to_string("/proc/stat").unwrap_or_default())
        {
            scrape.gauge("process_start_time_seconds", "Start time since the Unix epoch.", seconds)?;
        }
        if let Ok(fds) = std::fs::read_dir("/proc/self/fd") {
            scrape.gauge("process_open_fds", "Open file descriptors.", fds.count())?;
        }
        Ok(())
    });
}

/// Parses the resident set size from `/proc/self/status`.
fn resident_bytes(status: &str) -> Option<u64> {
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix(" kB")?;
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}

/// Parses the CPU time from `/proc/self/stat`, which reports it in ticks of 10 ms.
fn cpu_seconds(stat: &str) -> Option<f64> {
    // The command name may contain spaces and parentheses.
    let (_, fields) = stat.rsplit_once(')')?;
    let mut times = fields.split_whitespace().skip(11).map(str::parse::<u64>);
    let (user, system) = (times.next()?.ok()?, times.next()?.ok()?);
    Some((user + system) as f64 / 100.0)
}

/// Parses the start time from `/proc/self/stat`, where it is relative to the boot time in `/proc/stat`.
fn start_time(stat: &str, system: &str) -> Option<u64> {
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    let boot: u64 = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
    Some(boot + ticks / 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_memory_and_cpu_time_from_procfs() {
        let status = "Name:\txebec\nVmHWM:\t   99999 kB\nVmRSS:\t   12345 kB\nThreads:\t9\n";
        assert_eq!(resident_bytes(status), Some(12_345 * 1024));
        let stat = "4711 (a) b) S 1 4711 4711 0 -1 4194560 5122 0 3 0 150 75 0 0 20 0 9 0 81 1 2 3";
        assert_eq!(cpu_seconds(stat), Some(2.25));
        assert_eq!((resident_bytes(""), cpu_seconds("")), (None, None));
    }
}
