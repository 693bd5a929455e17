package module

import (
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"muster.internal/api/selector"
)

// A Rollout sets the pace at which a change reaches a module's placements. Every field
// is optional.
type Rollout struct {
	// Order lists selectors of nodes, such as "env=staging". A node belongs to the group of the first one that it
	// matches, and the remaining nodes form the last group. A group gets a change only when all placements of the
	// earlier groups have been verified with it, so the canary is in the first.
	Order []string `json:"order,omitempty"`
	// Canary is the number of placements that are changed first. They must stay healthy for
	// MinHealthy before any other is changed. The default is 1.
	Canary *int `json:"canary,omitempty"`
	// Batch limits how many placements, at any one time, have been changed but have not yet stayed
	// healthy for MinHealthy. The default is 10%, or 1 for a stateful module. In a module's first
	// rollout, new placements normally come in batches only if Batch is set.
	Batch Amount `json:"batch,omitempty"`
	// MinHealthy is how long a changed placement must stay healthy before its change counts as
	// successful, such as "30s". The default is a fleet-wide setting.
	MinHealthy string `json:"min_healthy,omitempty"`
	// Deadline is how long a changed placement may take to become healthy, such as
	// "1h". The default is DefaultDeadline.
	Deadline string `json:"deadline,omitempty"`
	// AutoRollback returns to the previous version when the rollout fails. The default
	// is true, except for modules that hold data.
	AutoRollback *bool `json:"auto_rollback,omitempty"`
}

// IsZero reports whether r sets nothing. An empty Order counts as none.
func (r Rollout) IsZero() bool {
	hasPace := r.Canary != nil || r.Batch != "" || len(r.Order) > 0
	hasTimes := r.MinHealthy != "" || r.Deadline != ""
	return !hasPace && !hasTimes && r.AutoRollback == nil
}

// MaxOrder is the maximum number of selectors in the order of a rollout.
const MaxOrder = 16

// ValidateOrder returns an error unless the selectors are a well-formed order of a rollout; see Rollout.Order.
func ValidateOrder(order []string) error {
	if len(order) > MaxOrder {
		return fmt.Errorf("has more than %d selectors", MaxOrder)
	}
	for _, text := range order {
		if text == "" {
			return errors.New("has an empty selector; the nodes that match no selector go last without one")
		}
		if _, err := selector.Parse(text); err != nil {
			return err
		}
	}
	return nil
}

// DefaultDeadline is the default of Rollout.Deadline.
const DefaultDeadline = 10 * time.Minute

// CanarySize returns the number of placements that are changed first.
func (r Rollout) CanarySize() int {
	if r.Canary == nil {
		return 1
	}
	return *r.Canary
}

// MinHealthyTime returns MinHealthy as a duration, or fallback if it is not set.
func (r Rollout) MinHealthyTime(fallback time.Duration) time.Duration {
	return durationOr(r.MinHealthy, fallback)
}

// DeadlineTime returns Deadline as a duration.
func (r Rollout) DeadlineTime() time.Duration { return durationOr(r.Deadline, DefaultDeadline) }

func durationOr(text string, fallback time.Duration) time.Duration {
	if text == "" {
		return fallback
	}
	d, _ := time.ParseDuration(text) // checked by Validate
	return d
}

// RollsBack reports whether a failed rollout of m returns to the previous version. An
// old version may be unable to read data that a new one has written, so modules that
// hold data roll back only if they set AutoRollback.
func (m *Module) RollsBack() bool {
	if auto := m.Rollout.AutoRollback; auto != nil {
		return *auto
	}
	return !m.HoldsData()
}

// WithRuleOf returns a copy of m that has the placement rule of version o. That is what a rollback from o to m
// restores. ControlPlane stays, because it describes the workload.
func (m *Module) WithRuleOf(o *Module) *Module {
	restored := *m
	restored.Place = o.Place
	restored.Place.ControlPlane = m.Place.ControlPlane
	return &restored
}

func (m *Module) checkRollout(report reportFunc) {
	r := m.Rollout
	if err := ValidateOrder(r.Order); err != nil {
		report("rollout.order", "%v", err)
	}
	if r.CanarySize() < 0 {
		report("rollout.canary", "must not be negative")
	}
	if err := r.Batch.Validate(); err != nil {
		report("rollout.batch", "%v", err)
	}
	checkDuration := func(field, text string, minimum time.Duration) {
		if text != "" && !isDurationOfAtLeast(text, minimum) {
			report(field, "%q must be a duration of at least %v, such as 30s or 5m", text, minimum)
		}
	}
	checkDuration("rollout.min_healthy", r.MinHealthy, 0)
	checkDuration("rollout.deadline", r.Deadline, time.Second)
}

func isDurationOfAtLeast(text string, minimum time.Duration) bool {
	d, err := time.ParseDuration(text)
	return err == nil && d >= minimum
}

// An Amount is a count, such as "3", or a percentage, such as "25%". In JSON and YAML,
// a count needs no quotes.
type Amount string

// UnmarshalJSON accepts a number or a string.
func (a *Amount) UnmarshalJSON(b []byte) error {
	if len(b) > 0 && (b[0] == '"' || b[0] == 'n') { // a string, or null
		return json.Unmarshal(b, (*string)(a))
	}
	*a = Amount(b)
	return nil
}

// Validate returns an error unless a is empty, a positive count, or a percentage from 1
// to 100.
func (a Amount) Validate() error {
	if a == "" {
		return nil
	}
	errInvalid := fmt.Errorf("%.20q must be a positive count or a percentage, such as 2 or 25%%", string(a))
	digits, percent := strings.CutSuffix(string(a), "%")
	n, err := strconv.Atoi(digits)
	if err != nil {
		return errInvalid
	}
	if n < 1 || (percent && n > 100) {
		return errInvalid
	}
	return nil
}

// Of returns the count, or the percentage of total rounded down. The result is at least 1.
func (a Amount) Of(total int) int {
	digits, percent := strings.CutSuffix(string(a), "%")
	n, _ := strconv.Atoi(digits) // checked by Validate
	if percent {
		n = total * n / 100
	}
	return max(n, 1)
}
