//! In a steady stream of events, a repair downloads little more than the host has missed.

use super::*;

/// Returns the bytes that a host downloads after it has missed these events, and has handled all in order.
fn bytes_to_repair(missed: Range<usize>) -> usize {
    let (mut world, hosts) = cluster(1, 3, 0);
    let far = hosts[2];
    set_round_trip(&mut world, far, millis(120));
    let end = missed.end + 100;
    send_large_events(&mut world, hosts[0], 0..missed.start);

    world.net.links.partition(&hosts[..2], &[far]);
    send_large_events(&mut world, hosts[0], missed.clone());
    world.net.links.heal();
    world.tap();
    send_large_events(&mut world, hosts[0], missed.end..end);
    world.run_for(secs(20));

    assert_eq!(delivered_names(&world, far), numbered(0..end));
    streams_to(&mut world, far)
        .iter()
        .map(|packet| packet.bytes.len())
        .sum()
}

#[test]
fn a_repair_does_not_download_the_older_events_that_the_host_has() {
    let bytes = bytes_to_repair(1000..1040);
    assert!(bytes < 100_000, "{bytes} bytes");
}

#[test]
fn a_repair_downloads_the_older_events_that_the_host_has_missed() {
    let bytes = bytes_to_repair(600..1150);
    assert!(bytes > 512 * 300, "{bytes} bytes");
}
