package api

import (
	"strings"
	"time"
)

// The bounds of a ConfigPause.
const (
	MinPause = time.Second
	MaxPause = 7 * 24 * time.Hour
)

// PauseCapability is the lowest Capability of an agent that can pause its configuration.
const PauseCapability = 15

// A ConfigPause is a period in which a node's agent leaves its machine as it is, so that changes made by
// hand survive. Rollouts skip the node. Revocations, drains and expunges still take effect.
type ConfigPause struct {
	Until  time.Time `json:"until"`
	Reason string    `json:"reason"`
	By     string    `json:"by"` // the caller, or PausedLocally
	// Confirmed is set once the agent is known to have the pause. Until then it may still correct drift.
	Confirmed bool `json:"confirmed,omitempty"`
}

// PausedLocally is the value of ConfigPause.By for a pause that was begun on the node itself.
const PausedLocally = "muster-host pause"

// A PauseRequest pauses a node's configuration from now on.
type PauseRequest struct {
	Seconds int64  `json:"duration_seconds"` // at most a week
	Reason  string `json:"reason"`           // one line
}

// Validate returns a CodeInvalid problem unless r has a reason, and a duration within the bounds.
func (r PauseRequest) Validate() error {
	switch {
	case r.Seconds < int64(MinPause/time.Second) || r.Seconds > int64(MaxPause/time.Second):
		return Invalid("duration_seconds", "a pause must last from a second to 7 days")
	case strings.TrimSpace(r.Reason) == "":
		return Invalid("reason", "a reason is required; it is recorded and shown later")
	case len(r.Reason) > MaxReasonBytes || !Printable(r.Reason):
		return Invalid("reason", "a reason must be one line of at most %d bytes", MaxReasonBytes)
	}
	return nil
}

// A PauseVersion identifies one state of a node's pause. The control plane's record is the authority, and
// the agent keeps a copy. Each number is raised by one side only, so a lost or repeated message does no harm.
type PauseVersion struct {
	// Revision is raised by the control plane, for each change that it makes.
	Revision int64 `json:"revision,omitempty"`
	// Local is raised on the node, for each change that an operator makes there. The control plane takes
	// over the agent's copy if that has a higher number than its record.
	Local int64 `json:"local,omitempty"`
}

// A LinkPause is the state of a node's pause, as the agent and the control plane tell it to each other.
type LinkPause struct {
	PauseVersion
	// Seconds is the time that remains, or 0 if the pause has ended. It is relative, because the two
	// clocks may differ.
	Seconds int64  `json:"seconds,omitempty"`
	Reason  string `json:"reason,omitempty"`
	By      string `json:"by,omitempty"`
}

// NewLinkPause returns the state of a pause that ends after the given time, which may be negative.
func NewLinkPause(v PauseVersion, remaining time.Duration, reason, by string) LinkPause {
	roundedUp := max(remaining, 0) + time.Second - 1
	return LinkPause{PauseVersion: v, Seconds: int64(roundedUp / time.Second), Reason: reason, By: by}
}

// Remaining returns p.Seconds as a duration, limited to MaxPause.
func (p LinkPause) Remaining() time.Duration {
	return time.Duration(min(max(p.Seconds, 0), int64(MaxPause/time.Second))) * time.Second
}
