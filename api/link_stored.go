package api

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"slices"
	"time"

	"muster.internal/api/resource"
)

// A Document is a kind of data that agents upload. The control plane keeps each node's newest
// upload of each kind.
type Document string

// The kinds of document, each with the Go type of its content.
const (
	ReportDocument   Document = "report"   // resource.Report
	HealthDocument   Document = "health"   // []PlacementHealth
	OwnedDocument    Document = "owned"    // []resource.Owned
	ProfileDocument  Document = "profile"  // Profile
	RefreshDocument  Document = "refresh"  // RefreshRequest
	SoftwareDocument Document = "software" // SoftwareSummary
	ServicesDocument Document = "services" // Services
	HardwareDocument Document = "hardware" // Hardware
)

// SkippedUploads describes the documents that an agent assumes the control plane to have. It lets a node
// that returns without changes get by with one request, its poll.
type SkippedUploads struct {
	// Digests has the DocumentDigest of each document. The control plane compares it with that of the
	// content that it has stored, so a document that it altered on arrival counts as missing.
	Digests map[Document]string `json:"digests"`
	// Health is the content of the HealthDocument. An agent that has just started sends it along,
	// because PlacementHealth.Since begins anew with each start, so that the digest cannot match.
	Health []PlacementHealth `json:"health,omitempty"`
	// ServicesStartedAt has the StartedAt of each of Services.Running. With these and the poll's boot ID, the
	// control plane recognizes a ServicesDocument that nothing but a reboot has changed.
	ServicesStartedAt []int64 `json:"services_started_at,omitempty"`
	// Starting is set until the control plane has answered a poll of this agent process. The control
	// plane then records that the machine was seen, as it does for a RefreshRequest.
	Starting bool `json:"starting,omitempty"`
}

// DocumentDigest returns the kind of a document and its SHA-256 digest, in hexadecimal. Both are
// empty if v is not a document or cannot be encoded.
func DocumentDigest(v any) (kind Document, digest string) {
	switch d := v.(type) {
	case resource.Report:
		sum, err := ReportDigest(d, func([]byte) {})
		if err != nil {
			return "", ""
		}
		return ReportDocument, hex.EncodeToString(sum)
	case []PlacementHealth:
		kind, v = HealthDocument, nonNil(d)
	case []resource.Owned:
		kind, v = OwnedDocument, nonNil(d)
	case Profile:
		kind = ProfileDocument
	case SoftwareSummary:
		kind = SoftwareDocument
	case Services:
		kind = ServicesDocument
	case Hardware:
		kind, v = HardwareDocument, withoutReadings(d)
	case RefreshRequest:
		// The digest leaves out the disks, because the control plane normalizes them before storing
		// them. Sysinfo describes the disks too, so a change is still noticed.
		d.Disks = nil
		kind, v = RefreshDocument, d
	default:
		return "", ""
	}
	text, err := json.Marshal(v)
	if err != nil {
		return "", ""
	}
	sum := sha256.Sum256(text)
	return kind, hex.EncodeToString(sum[:])
}

// withoutReadings returns h without what an agent learns only some time after its start: the switch
// ports, and those results of disks' health checks that show no fault. It also leaves out the boot in which
// no memory error was counted, because a reboot would otherwise change the digest of unchanged hardware.
func withoutReadings(h Hardware) Hardware {
	h.NICs = slices.Clone(h.NICs)
	for i := range h.NICs {
		h.NICs[i].Neighbor = nil
	}
	var faults []DiskVerdict
	for _, v := range h.DiskVerdicts {
		if v.Condition == DiskWarning || v.Condition == DiskFailing || v.FileSystemErrors != "" {
			v.AgeSeconds = 0
			faults = append(faults, v)
		}
	}
	h.DiskVerdicts = faults
	if e := h.MemoryErrors; e != nil && len(e.Counters) == 0 && e.RetiredKiB == 0 {
		h.MemoryErrors = &MemoryErrors{Controllers: e.Controllers}
	}
	return h
}

// nonNil returns an empty list in place of nil, so that both have the same JSON encoding.
func nonNil[T any](list []T) []T {
	if list == nil {
		return []T{}
	}
	return list
}

// ReportDigest returns the SHA-256 digest of a report without its times and trigger, so that
// applying a declaration again with the same result yields the same digest. It also calls onLine with
// the JSON encoding of each of the report's lines. onLine must not keep the slice, which is reused.
func ReportDigest(r resource.Report, onLine func(line []byte)) ([]byte, error) {
	var text bytes.Buffer
	sum, encoder := sha256.New(), json.NewEncoder(&text)
	for i := range r.Lines {
		text.Reset()
		if err := encoder.Encode(&r.Lines[i]); err != nil {
			return nil, err
		}
		sum.Write(text.Bytes())
		onLine(text.Bytes())
	}
	r.Lines = nil // they were hashed above
	r.Started, r.Finished = time.Time{}, time.Time{}
	r.Trigger = ""
	err := json.NewEncoder(sum).Encode(r)
	return sum.Sum(nil), err
}
