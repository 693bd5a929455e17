package booter

import (
	"context"
	"net"
	"net/http"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/sys/metrics"
)

var (
	dhcpReplies   = metrics.Counter("muster_booter_dhcp_replies_total", "DHCP replies, by message type.", "type")
	tftpTransfers = metrics.Counter("muster_booter_tftp_transfers_total",
		"TFTP transfers that have ended: done, aborted after a size probe, ended by a client_error, or lost after a timeout.", "outcome")
	httpResponses = metrics.Counter("muster_booter_http_responses_total", "HTTP requests that were served, by kind of content.", "kind")
	ignored       = metrics.Counter("muster_booter_ignored_requests_total", "Boot requests that were not served, by protocol and reason.", "protocol", "reason")
	busEvents     = metrics.Counter("muster_booter_bus_events_total", "Boot bus connections, and what machines did over them.", "event")
	busRefusals   = metrics.Counter("muster_booter_bus_refusals_total", "Boot bus connections and messages that the booter refused or dropped.", "reason")
	installSteps  = metrics.Counter("muster_booter_install_steps_total", "Steps of machine setups that were written to the install journal.", "step")
	reports       = metrics.Counter("muster_booter_reports_total", "Items reported to the control plane, by kind.", "kind")
	dropped       = metrics.Counter("muster_booter_dropped_total", "Items that the booter discarded to stay within its limits, by kind.", "kind")
	failedOps     = metrics.Counter("muster_booter_errors_total", "Failed operations of the booter itself.", "operation")

	feedAge = metrics.Gauge("muster_booter_feed_age_seconds",
		"Time since the control plane last answered on the change feed, or since startup if it never has. Up to 30 seconds is normal.")
	networkUp       = metrics.Gauge("muster_booter_network_up", "1 if the booter has a working interface and address to serve machines at, and otherwise 0.")
	networkProblems = metrics.Gauge("muster_booter_network_problems",
		"Problems that keep the booter from serving all or some machines, by cause. Its log and muster boot booter ls have the details.", "cause")
	bootRecords     = metrics.Gauge("muster_booter_boot_records", "Boot records in the booter's memory.")
	stagedImages    = metrics.Gauge("muster_booter_staged_images", "Images that the booter has downloaded and can serve.")
	failedImages    = metrics.Gauge("muster_booter_failed_images", "Images that the booter needs and could not download.")
	busSessions     = metrics.Gauge("muster_booter_bus_sessions", "Open boot bus sessions.")
	loopingMachines = metrics.Gauge("muster_booter_looping_machines", "Machines that are not served because they are in a boot loop.")
	conflictingDHCP = metrics.Gauge("muster_booter_conflicting_dhcp_servers",
		"Other DHCP servers that have contradicted the boot records and were seen in the last hour.")
)

// A counterSeries is the time series that exports one counter.
type counterSeries struct {
	family metrics.Family
	labels []string
}

func series(f metrics.Family, labels ...string) counterSeries { return counterSeries{f, labels} }

// exportedCounters maps the names in Booter.Counters to time series. The counts of
// unserved requests by boot.Reason are exported separately.
var exportedCounters = map[string]counterSeries{
	"dhcp_offers":   series(dhcpReplies, "offer"),
	"dhcp_acks":     series(dhcpReplies, "ack"),
	"dhcp_renewals": series(metrics.Counter("muster_booter_dhcp_renewals_total", "DHCP replies to machines that already hold their address.")),
	"dhcp_frames":   series(metrics.Counter("muster_booter_dhcp_frames_total", "DHCP replies sent straight to a hardware address.")),
	"dhcp_foreign_answers": series(metrics.Counter("muster_booter_dhcp_other_server_replies_total",
		"Replies of other DHCP servers that differ from the boot records. They are expected in proxy mode.")),
	"boot_loops": series(metrics.Counter("muster_booter_boot_loops_total", "Boot loops detected.")),
	"other_address_requests": series(metrics.Counter("muster_booter_other_address_requests_total",
		"TFTP and HTTP requests for a machine's files that did not come from its address.")),

	"tftp_transfers":     series(metrics.Counter("muster_booter_tftp_transfers_started_total", "TFTP transfers started.")),
	"tftp_done":          series(tftpTransfers, "done"),
	"tftp_aborted":       series(tftpTransfers, "aborted"),
	"tftp_client_errors": series(tftpTransfers, "client_error"),
	"tftp_lost":          series(tftpTransfers, "lost"),

	"http_loaders": series(httpResponses, "loader"),
	"http_starts":  series(httpResponses, "start_script"),
	"http_scripts": series(httpResponses, "boot_script"),
	"http_files":   series(httpResponses, "image_file"),

	"tftp_busy":            series(ignored, "tftp", "busy"),
	"tftp_doubled":         series(ignored, "tftp", "duplicate"),
	"http_secrets_refused": series(ignored, "http", "secret_refused"),

	"bus_connections":     series(busEvents, "connection"),
	"bus_announcements":   series(busEvents, "announcement"),
	"bus_surveys":         series(busEvents, "survey"),
	"bus_survey_failures": series(busEvents, "survey_failure"),
	"bus_takeovers":       series(busEvents, "takeover"),
	"bus_errors":          series(busEvents, "protocol_error"),
	"bus_session_changes": series(reports, "session_change"),

	"bus_turned_away":           series(busRefusals, "too_many_connections"),
	"bus_out_of_memory":         series(busRefusals, "out_of_memory"),
	"bus_silent":                series(busRefusals, "silent"),
	"bus_slow_readers":          series(busRefusals, "slow_reader"),
	"bus_refused_names":         series(busRefusals, "invalid_name"),
	"bus_refused_announcements": series(busRefusals, "invalid_announcement"),
	"bus_refused_messages":      series(busRefusals, "invalid_message"),
	"bus_refused_progress":      series(busRefusals, "invalid_progress"),
	"bus_refused_answers":       series(busRefusals, "invalid_answer"),
	"bus_unexpected_answers":    series(busRefusals, "unexpected_answer"),

	"install_" + string(stepTaking):   series(installSteps, string(stepTaking)),
	"install_" + string(stepTaken):    series(installSteps, string(stepTaken)),
	"install_" + string(stepSent):     series(installSteps, string(stepSent)),
	"install_" + string(stepOutcome):  series(installSteps, string(stepOutcome)),
	"install_" + string(stepReported): series(installSteps, string(stepReported)),
	"install_" + string(stepGone):     series(installSteps, string(stepGone)),

	"sightings":                series(reports, "sighting"),
	"traces":                   series(reports, "trace"),
	"install_progress_reports": series(reports, "install_progress"),

	"sightings_dropped":     series(dropped, "sighting"),
	"logs_suppressed":       series(dropped, "log_line"),
	"dhcp_servers_unlisted": series(dropped, "other_dhcp_server"),

	"dhcp_send_errors":         series(failedOps, "dhcp_send"),
	"dhcp_frame_errors":        series(failedOps, "dhcp_frame"),
	"render_errors":            series(failedOps, "render_script"),
	"feed_errors":              series(failedOps, "feed"),
	"sighting_errors":          series(failedOps, "report_sightings"),
	"trace_errors":             series(failedOps, "report_traces"),
	"install_progress_refused": series(failedOps, "report_install_progress"),
	"install_journal_errors":   series(failedOps, "install_journal"),
}

// conflictWindow is how long after it was last seen a DHCP server that contradicts the boot records
// is still counted in the conflictingDHCP gauge. The limit lets an alert on that gauge end without
// a restart of the booter.
const conflictWindow = time.Hour

// collectMetrics reads the counters that the booter keeps anyway, so that metrics add no
// work to a request.
func (b *Booter) collectMetrics(s metrics.Scrape) {
	status := b.status()
	for name, c := range exportedCounters {
		s.Add(c.family, float64(status.Counters[name]), c.labels...)
	}
	// Export the requests that the booter left unanswered, by protocol and reason.
	for via, protocol := range map[boot.Via]string{boot.DHCP: "dhcp", boot.TFTP: "tftp", boot.HTTP: "http"} {
		for _, r := range boot.Reasons() {
			s.Add(ignored, float64(b.counters.silent[via][r].Load()), protocol, r.String())
		}
	}
	conflicts := 0
	for _, other := range status.ConflictingServers() {
		if b.now().Sub(other.LastSeen) < conflictWindow {
			conflicts++
		}
	}
	s.Add(conflictingDHCP, float64(conflicts))
	s.Add(feedAge, b.now().Sub(*b.feedAnswered.Load()).Seconds())
	s.Add(bootRecords, float64(b.dir.size()))
	s.Add(stagedImages, float64(len(status.Staged)))
	_, failed := b.stage.status()
	s.Add(failedImages, float64(len(failed)))
	b.collectNetworkMetrics(s)
	s.Add(busSessions, float64(len(status.Sessions)))
	s.Add(loopingMachines, float64(len(status.Loops)))
}

func (b *Booter) collectNetworkMetrics(s metrics.Scrape) {
	n := b.network.Load()
	up := 1.0
	if n.offline {
		up = 0
	}
	s.Add(networkUp, up)
	counts := map[cause]float64{}
	for _, p := range b.networkProblems(n) {
		counts[p.cause]++
	}
	for _, c := range causes {
		s.Add(networkProblems, counts[c], string(c))
	}
}

// MetricsAddr returns the address at which metrics are served, or nil if they are not.
func (b *Booter) MetricsAddr() net.Addr {
	if b.metrics == nil {
		return nil
	}
	return b.metrics.Addr()
}

// maxMetricsConns keeps clients of the metrics port from using up the file descriptors
// that booting machines need.
const maxMetricsConns = 64

// serveMetrics serves /metrics until ctx is canceled.
func (b *Booter) serveMetrics(ctx context.Context) error {
	registry := metrics.NewRegistry("muster_booter", api.Build)
	registry.MustRegister(metrics.Collector(b.collectMetrics))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", metrics.Handler(registry, b.log))
	return b.runHTTPServer(ctx, limitConns(b.metrics, maxMetricsConns, maxMetricsConns), mux)
}
