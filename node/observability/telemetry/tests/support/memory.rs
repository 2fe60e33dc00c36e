//! Measures the whole process, so each test that uses it is a program of its own.

/// The peak of resident memory, without the pages of the program's file: the kernel maps up to 2 MiB for each function.
pub(crate) fn resident_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let [peak, files] = ["VmHWM:", "RssFile:"].map(|key| {
        let line = status.lines().find_map(|line| line.strip_prefix(key)).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    });
    peak - files
}
