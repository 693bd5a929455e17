package condition

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
)

// CheckTTL is the age at which the result of a periodic hardware check is too old to be trusted.
const CheckTTL = 3 * time.Hour

// IsPeriodic reports whether the hardware check s is repeated at least hourly. The checks that are not
// periodic report only on a burn-in or an installation.
func IsPeriodic(s api.ConditionSource) bool { return s != api.SourceBurnIn && s != api.SourceInstall }

// neverChecked holds, for each hardware check that applies to every machine, the explanation to show if
// that check has never reported on a machine.
var neverChecked = map[api.ConditionSource]string{
	api.SourceDisk:       "no agent has reported on its disks",
	api.SourceMemory:     "no agent has reported its kernel's error counters",
	api.SourceBMC:        "no confirmed BMC has been read",
	api.SourceComparison: "only an agent notices that a part has disappeared, and none has reported",
	api.SourceBurnIn:     "it has had no burn-in",
}

// Checks returns a machine's stored checks, plus an unchecked entry for each source that should have
// checked the machine and has not. A periodic check that is older than CheckTTL is marked unchecked too.
func Checks(stored []api.ConditionCheck, now time.Time) []api.ConditionCheck {
	all := make([]api.ConditionCheck, len(api.ConditionSources))
	for i, source := range api.ConditionSources {
		all[i] = api.ConditionCheck{Source: source, Unchecked: neverChecked[source]}
		for _, c := range stored {
			if c.Source != source {
				continue
			}
			all[i] = c
			if IsPeriodic(source) && now.Sub(c.CheckedAt) >= CheckTTL {
				all[i].Unchecked = cmp.Or(c.Unchecked, "its last report is too old")
			}
		}
	}
	return slices.DeleteFunc(all,
		func(c api.ConditionCheck) bool { return c.CheckedAt.IsZero() && !AppliesToAll(c.Source) })
}

// AppliesToAll reports whether a source should check every machine. If such a source has not reported on
// a machine, the missing check is shown to the operator.
func AppliesToAll(source api.ConditionSource) bool { return neverChecked[source] != "" }

// Current returns the conditions that have not ended, most urgent first.
func Current(records []Record) []api.Condition {
	all := []api.Condition{}
	for _, r := range records {
		if !r.Ended() {
			all = append(all, r.Condition)
		}
	}
	slices.SortFunc(all, ByUrgency)
	return all
}

// ByUrgency orders unacknowledged conditions first, and among those the critical ones and then the oldest.
// Among equally urgent conditions, a BMC's overall health rating comes last, because the other conditions
// name the faulty part.
func ByUrgency(a, b api.Condition) int {
	urgency := func(c api.Condition) int {
		if c.Acknowledged != nil {
			return 2 + rank(c.Severity)
		}
		return rank(c.Severity)
	}
	vagueness := func(c api.Condition) int {
		if c.Source == api.SourceBMC && strings.HasPrefix(c.Key, "health/") {
			return 1
		}
		return 0
	}
	return cmp.Or(urgency(a)-urgency(b), vagueness(a)-vagueness(b), a.Since.Compare(b.Since),
		cmp.Compare(a.Name(), b.Name()))
}
