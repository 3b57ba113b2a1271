//! The metrics that every process has, as a scraper reads them.

use cinnabar_kv::metrics::Metrics;
use cinnabar_runtime::{Admin, Env, Health, Shutdown, health, telemetry};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
async fn a_process_exports_its_version_start_memory_and_processor_time_and_reads_of_a_microsecond() {
    let (env, shutdown) = (Env::system(), Shutdown::new());
    let prometheus = telemetry::install_metrics(&shutdown).unwrap();
    Metrics::new().read_seconds_resp.record(0.5e-6);
    let admin = Admin::bind("127.0.0.1:0".parse().unwrap(), &*env.net).unwrap();
    let mut stream = tokio::net::TcpStream::connect(admin.local_addr()).await.unwrap();
    tokio::spawn(admin.serve(health::router(Health::new(shutdown), prometheus)));
    stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    let value = |name: &str| {
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {name} in {page}")).parse::<f64>().unwrap()
    };
    assert_eq!(value(&format!("cinnabar_build_info{{version=\"{}\"}}", env!("CARGO_PKG_VERSION"))), 1.0);
    assert!((1e9..=env.clock.unix_ms() as f64 / 1000.0).contains(&value("process_start_time_seconds")));
    assert!(value("process_resident_memory_bytes") > 1e6);
    assert!(value("process_cpu_seconds_total") > 0.0 && page.contains("# TYPE process_cpu_seconds_total counter"));
    assert!(value("cinnabar_kv_read_duration_seconds_bucket{api=\"resp\",le=\"0.000001\"}") >= 1.0);
}
