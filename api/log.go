package api

import (
	"context"
	"fmt"
	"strings"
	"time"

	"muster.internal/api/resource"
)

// LogService reads logs from nodes through their agents. Both methods require ActLogRead and are
// audited.
//
// The methods call f with batches of lines, oldest first, and return nil after the last batch. With
// LogQuery.Follow they continue until ctx ends or f returns an error, and call f at least every
// LogKeepalive, with an empty batch if nothing was logged. They return CodeConflict if the node is
// disconnected or cannot provide the log, CodeTooMany if too many streams are open, and
// CodeTooLarge when a stream reaches its size or time limit.
type LogService interface {
	// NodeLogs reads a node's journal, or the log of one of its units or containers.
	NodeLogs(ctx context.Context, nodeID string, q LogQuery, f func(LogBatch) error) error
	// PlacementLogs reads the logs of the services and containers that a placement keeps
	// running, or the serial log of its guest. q must name no unit or container.
	PlacementLogs(ctx context.Context, placementID string, q LogQuery, f func(LogBatch) error) error
}

// The operations of LogService.
var (
	OpNodeLogs = &Operation{
		Route: "GET /v1/nodes/{id}/logs", Actions: []Action{ActLogRead},
		ID: "node-logs", Summary: "Stream a node's logs" + logFormat,
		Custom: true, Produces: SSEMediaType,
		Limited: LimitedToNode,
	}
	OpPlacementLogs = &Operation{
		Route: "GET /v1/placements/{id}/logs", Actions: []Action{ActLogRead},
		ID: "placement-logs", Summary: "Stream the logs of a placement's services, containers or guest" + logFormat,
		Custom: true, Produces: SSEMediaType,
		Limited: LimitedToPlacement,
	}
)

const logFormat = ` as server-sent events: "lines", then "complete", or "end" with a problem`

// Values of LogQuery.Tail.
const (
	DefaultLogTail = 100
	MaxLogTail     = 10000
	NoLogTail      = -1
)

// Limits and timing of log streams.
const (
	MaxLogMessage    = 4096     // bytes per line
	MaxLogUpload     = 64 << 10 // bytes of JSON per LogUpload
	MaxConsoleOutput = 32 << 10 // bytes of LogUpload.Output
	MaxLogStreams    = 32       // streams that are open at once on one replica of musterd
	MaxLogSources    = 32       // services and containers per stream
	// LogKeepalive is the longest interval between two batches of a followed log, even an idle one.
	LogKeepalive = 5 * time.Second
	// LogSilence is how long each end of a stream waits for the other before it gives up.
	LogSilence = 3 * LogKeepalive
)

// A LogQuery selects log lines.
type LogQuery struct {
	Unit      string    // a systemd unit; ".service" is implied
	Container string    // mutually exclusive with Unit
	Since     time.Time // by the node's clock; zero means no limit
	Tail      int       // number of past lines; 0 means DefaultLogTail
	Follow    bool
	// PreviousBoot selects the journal of the boot before the current one. It needs an agent with
	// PreviousBootCapability, and a journal that is kept on a disk.
	PreviousBoot bool
}

// Validate returns a CodeInvalid problem if q is invalid.
func (q LogQuery) Validate() error {
	switch {
	case q.Unit != "" && q.Container != "":
		return Invalid("container", "cannot be combined with unit")
	case q.PreviousBoot && q.Container != "":
		return Invalid("previous_boot", "cannot be combined with container, whose log is not divided into boots")
	case q.PreviousBoot && q.Follow:
		return Invalid("previous_boot", "cannot be combined with follow, because that boot has ended")
	case q.Unit != "" && !q.Sources()[0].HasLog():
		return Invalid("unit", "%.80q is not the name of a systemd unit", q.Unit)
	case q.Container != "" && !q.Sources()[0].HasLog():
		return Invalid("container", "%.80q is not the name of a container", q.Container)
	case q.Tail < NoLogTail || q.Tail > MaxLogTail:
		return Invalid("tail", "must be at most %d, or %d for no past lines", MaxLogTail, NoLogTail)
	}
	return nil
}

// Sources returns the unit or container that q selects, or nil for the whole journal.
func (q LogQuery) Sources() []resource.Ref {
	switch {
	case q.Unit != "":
		return []resource.Ref{resource.NewRef(resource.KindService, resource.UnitName(q.Unit))}
	case q.Container != "":
		return []resource.Ref{resource.NewRef(resource.KindContainer, q.Container)}
	}
	return nil
}

// A LogLine is one log entry. Any program on the node can choose its text.
type LogLine struct {
	Time   time.Time `json:"time"`   // by the node's clock
	Source string    `json:"source"` // the program or container that logged it
	// Priority is one of LogPriorities. It is empty for containers.
	Priority string `json:"priority,omitempty"`
	// Message has no control characters other than tabs and newlines.
	Message   string `json:"message"`
	Truncated bool   `json:"truncated,omitempty"` // the message exceeded MaxLogMessage
}

// LogPriorities lists the syslog priorities by number (RFC 5424, section 6.2.1).
var LogPriorities = []string{"emerg", "alert", "crit", "err", "warning", "notice", "info", "debug"}

// Sanitized returns l without terminal escapes and within the size limits.
func (l LogLine) Sanitized() LogLine {
	if _, err := l.Time.MarshalText(); err != nil { // JSON cannot encode a year of more than four digits
		l.Time = time.Time{}
	}
	l.Source, _ = truncateText(OneLine(CleanLogText(l.Source)), 128)
	if OneOf("priority", l.Priority, LogPriorities) != nil {
		l.Priority = ""
	}
	message, cut := truncateText(CleanLogText(l.Message), MaxLogMessage)
	l.Message, l.Truncated = message, l.Truncated || cut
	return l
}

// A LogBatch is a part of a log stream.
type LogBatch struct {
	// Older is set on the first batch of a stream if earlier lines match the query too, but were
	// left out because of LogQuery.Tail or the size limit.
	Older bool `json:"older,omitempty"`
	// Dropped counts the lines directly before Lines that the agent discarded, because
	// they were logged faster than they could be delivered.
	Dropped int       `json:"dropped,omitempty"`
	Lines   []LogLine `json:"lines,omitempty"`
}

// A LogRequest asks an agent to start a log stream.
type LogRequest struct {
	ID      string         `json:"id"`
	Ticket  string         `json:"ticket"`            // a signed token that authorizes reading the machine's logs
	Sources []resource.Ref `json:"sources,omitempty"` // services and containers; none means the whole journal
	Since   time.Time      `json:"since,omitzero"`
	Tail    int            `json:"tail"` // 0 means no past lines
	Follow  bool           `json:"follow,omitempty"`
	// PreviousBoot is as in LogQuery.
	PreviousBoot bool `json:"previous_boot,omitempty"`
	// Console asks for the serial console of the guest with this name, instead of a log. Ticket then
	// authorizes access to consoles.
	Console string `json:"console,omitempty"`
}

// A LogUpload is a batch that an agent sends in answer to a LogRequest.
type LogUpload struct {
	ID  string `json:"id"`
	Seq int64  `json:"seq"` // counts from 1, so that a repeated upload is recognized
	LogBatch
	End   bool   `json:"end,omitempty"`
	Error string `json:"error,omitempty"` // with End: why the stream failed
	// Output and Typed are set only if the stream is the serial console of a guest. Output is what
	// the guest has written. Typed is the total number of input bytes that the agent has passed to
	// the guest. The control plane reads Typed even in an upload whose Seq it has already seen, so an
	// agent without new output can repeat its last upload to fetch more input.
	Output []byte `json:"output,omitempty"`
	Typed  *int64 `json:"typed,omitempty"`
}

// A LogReceipt answers a LogUpload.
type LogReceipt struct {
	// Accepted is false while the client that reads the log has not taken the previous batch. The
	// agent must then repeat the upload.
	Accepted bool `json:"accepted"`
	// Input is what the operator has typed into a guest's console, without the bytes that the agent
	// has already passed to the guest according to LogUpload.Typed.
	Input []byte `json:"input,omitempty"`
}

// LogBlocker returns the reason why the agent cannot serve logs now, or "" if it can. l
// may be nil.
func (l *NodeLink) LogBlocker() string {
	switch {
	case l == nil:
		return "its agent has never connected"
	case !l.Linked:
		return fmt.Sprintf("its agent has been disconnected since %s; "+
			"check the machine's power and network, or run journalctl on its serial console",
			l.LastLinked.UTC().Format(time.RFC3339))
	}
	return ""
}

// Limits on the log excerpts of failed resources and unhealthy placements.
const (
	MaxLogExcerpts     = 8 // per report
	MaxLogExcerptLines = 10
	maxLogExcerptLine  = 300 // bytes
)

// SanitizeLogExcerpt returns the last lines of an excerpt, each as one printable line of
// limited length.
func SanitizeLogExcerpt(lines []string) (out []string) {
	for _, line := range lines[max(0, len(lines)-MaxLogExcerptLines):] {
		line, cut := truncateText(OneLine(CleanLogText(line)), maxLogExcerptLine)
		if cut {
			line += "…"
		}
		out = append(out, line)
	}
	return out
}

// CleanLogText removes terminal escape sequences and trailing line breaks from s. It
// replaces invalid UTF-8, and control characters other than tab and newline, with "·".
func CleanLogText(s string) string {
	return Mask(strings.TrimRight(strings.ReplaceAll(removeEscapes(s), "\r\n", "\n"), "\r\n"), '·', "\t\n")
}

// removeEscapes removes the complete control sequences (CSI) and operating system commands
// (OSC) of ECMA-48, which programs use for colors, titles and links.
func removeEscapes(s string) string {
	if !strings.Contains(s, "\x1b") {
		return s
	}
	var out strings.Builder
	for {
		text, rest, found := strings.Cut(s, "\x1b")
		out.WriteString(text)
		if !found {
			return out.String()
		}
		n := escapeLength(rest)
		if n == 0 {
			out.WriteByte(0x1b) // an ESC that starts no complete sequence stays in the text
		}
		s = rest[n:]
	}
}

// escapeLength returns the length in bytes of the escape sequence at the start of s, or 0 if s
// starts with no complete sequence. s is the text that follows an ESC, and the length does not
// count that ESC.
func escapeLength(s string) int {
	switch {
	case strings.HasPrefix(s, "["):
		// A control sequence has parameter bytes from ' ' to '?', then one final byte from '@' to '~'.
		parameters := strings.IndexFunc(s[1:], func(r rune) bool { return r < ' ' || r > '?' })
		if parameters < 0 {
			return 0
		}
		if final := s[1+parameters]; final >= '@' && final <= '~' {
			return 1 + parameters + 1
		}
	case strings.HasPrefix(s, "]"):
		// An operating system command ends with BEL, or with ESC and a backslash.
		end := strings.IndexAny(s, "\a\x1b")
		if end < 0 {
			return 0
		}
		if s[end] == '\a' {
			return end + 1
		}
		if strings.HasPrefix(s[end:], "\x1b\\") {
			return end + 2
		}
	}
	return 0
}

// truncateText cuts s, which must be valid UTF-8, to at most limit bytes without splitting a
// character. It also reports whether it cut anything.
func truncateText(s string, limit int) (_ string, cut bool) {
	if len(s) <= limit {
		return s, false
	}
	// ToValidUTF8 drops a character that was cut in two. Clone lets the long original be freed.
	return strings.Clone(strings.ToValidUTF8(s[:limit], "")), true
}
