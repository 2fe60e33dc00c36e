use crate::pair::{Pair, SPAN, TRACE};

fn header<'a>(head: &'a str, name: &str) -> Vec<&'a str> {
    head.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).collect()
}

/// The span of `traceparent`, which must continue the trace.
fn span<'a>(head: &'a str, trace: &str, flags: &str) -> &'a str {
    let parts: Vec<_> = header(head, "traceparent").first().expect(head).split('-').collect();
    assert_eq!((parts[1], parts[3]), (&*format!("{trace:0>32}"), flags), "{head}");
    assert_ne!(parts[2], SPAN);
    parts[2]
}

#[test]
fn b3_continues_its_trace_and_agrees_with_traceparent() {
    let pair = Pair::start(&[], |_, _| ());
    for (service, trace) in [("orders", TRACE), ("orders", &TRACE[16..]), ("search", TRACE)] {
        let single = format!("b3: {trace}-{SPAN}-1-05e3ac9a4f6e3b90");
        let head = pair.call(service, "/", &[&single, "tracestate: a=1", "baggage: user=7"]);
        assert_eq!(header(&head, "b3"), [format!("{trace}-{}-1", span(&head, trace, "01"))]);
        assert_eq!((header(&head, "tracestate"), header(&head, "baggage")), (vec![], vec!["user=7"]));

        let ids = [format!("X-B3-TraceId: {trace}"), format!("X-B3-SpanId: {SPAN}")];
        let head =
            pair.call(service, "/", &[&ids[0], &ids[1], "X-B3-ParentSpanId: 05e3ac9a4f6e3b90", "X-B3-Sampled: 0"]);
        let received =
            ["traceid", "spanid", "sampled", "parentspanid"].map(|name| header(&head, &format!("x-b3-{name}")));
        assert_eq!(received, [vec![trace], vec![span(&head, trace, "00")], vec!["0"], vec![]]);

        let head =
            pair.call(service, "/", &[&format!("traceparent: 00-{trace:0>32}-{SPAN}-00"), "tracestate: a=1", &single]);
        assert_eq!(header(&head, "b3"), [format!("{trace}-{}-0", span(&head, trace, "00"))]);
        assert_eq!(header(&head, "tracestate"), ["a=1"]);
    }
}
