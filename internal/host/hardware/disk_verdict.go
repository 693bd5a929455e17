package hardware

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// driveCounters holds the counters that mean the same on ATA, SCSI and NVMe drives. Those of
// timeouts and link errors are left out: on most drives that have some, they record an old cable
// fault or a power cut.
type driveCounters struct {
	pending, offline int64 // sectors that cannot be read now; rewriting them lowers the count
	reallocated      int64 // over the drive's life
	uncorrected      int64 // commands that lost data, over the drive's life
	percentUsed      int64 // of the rated endurance
}

// A lifetime counter never falls, and drives work for years with a few of either.
const (
	reallocatedLimit = 100
	uncorrectedLimit = 2
)

// judge returns the verdict on a drive that does not predict its failure. found lists other faults.
func (c driveCounters) judge(source string, found ...string) (api.DiskCondition, string) {
	add := func(n, limit int64, what string) {
		if n >= limit {
			found = append(found, api.Count(n, what))
		}
	}
	add(c.pending, 1, "pending sector")
	add(c.offline, 1, "uncorrectable sector")
	add(c.uncorrected, uncorrectedLimit, "uncorrected error")
	add(c.reallocated, reallocatedLimit, "reallocated sector")
	if c.percentUsed >= 100 {
		found = append(found, fmt.Sprintf("%d%% of its rated endurance is used", c.percentUsed))
	}
	if len(found) == 0 {
		return api.DiskHealthy, ""
	}
	return api.DiskWarning, inventory.Printable([]byte(source + ": " + strings.Join(found, ", ")))
}

// Offsets in an NVMe drive's health log.
const (
	nvmeCriticalWarning = 0
	nvmePercentUsed     = 5
	nvmeMediaErrors     = 160
)

// criticalWarnings describes the bits of an NVMe drive's critical warning, lowest first.
var criticalWarnings = []string{"spare capacity is low", "temperature is out of range", "reliability is degraded",
	"media is read-only", "power loss protection has failed", "persistent memory is unreliable", "bit 6", "bit 7"}

func judgeHealthLog(log []byte) (api.DiskCondition, string) {
	var set []string
	for i, text := range criticalWarnings {
		if log[nvmeCriticalWarning]&(1<<i) != 0 {
			set = append(set, text)
		}
	}
	if len(set) > 0 {
		return api.DiskFailing, "NVMe critical warning: " + strings.Join(set, ", ")
	}
	mediaErrors := int64(min(binary.LittleEndian.Uint64(log[nvmeMediaErrors:]), math.MaxInt64))
	return driveCounters{uncorrected: mediaErrors, percentUsed: int64(log[nvmePercentUsed])}.judge("NVMe")
}

// smartctlOutput is the part of smartctl's JSON that holds the verdict and the counters.
type smartctlOutput struct {
	Smartctl struct{ Messages []struct{ String string } }
	Support  struct{ Available, Enabled any } `json:"smart_support"`
	Status   struct {
		Passed any // a pointer would turn a value of another type into false
		SCSI   struct {
			Exception string `json:"ie_string"`
		}
	} `json:"smart_status"`
	Attributes struct{ Table []smartAttribute } `json:"ata_smart_attributes"`

	GrownDefects   int64                 `json:"scsi_grown_defect_list"`
	PendingDefects struct{ Count int64 } `json:"scsi_pending_defects"`
	PercentUsed    int64                 `json:"scsi_percentage_used_endurance_indicator"`
	ErrorLog       map[string]struct {
		Uncorrected int64 `json:"total_uncorrected_errors"`
	} `json:"scsi_error_counter_log"`
}

type smartAttribute struct {
	ID         int
	Name       string
	WhenFailed string `json:"when_failed"`
	Raw        struct {
		Value  int64
		String string
	}
}

// count returns the first number that smartctl shows. Vendors pack several into one raw value.
func (a smartAttribute) count() (n int64) {
	if _, err := fmt.Sscanf(a.Raw.String, "%d", &n); err != nil {
		return a.Raw.Value
	}
	return n
}

// counters trusts an attribute only if smartctl's database names it accordingly, because vendors
// reuse the numbers.
func (o *smartctlOutput) counters() driveCounters {
	c := driveCounters{reallocated: o.GrownDefects, pending: o.PendingDefects.Count, percentUsed: o.PercentUsed}
	for _, log := range o.ErrorLog {
		c.uncorrected += log.Uncorrected
	}
	for _, a := range o.Attributes.Table {
		switch named := func(word string) bool { return strings.Contains(a.Name, word) }; {
		case a.ID == 5 && (named("Realloc") || named("Retired")):
			c.reallocated = a.count()
		case a.ID == 187 && named("Uncorr"):
			c.uncorrected = a.count()
		case a.ID == 197 && named("Pending"):
			c.pending = a.count()
		case a.ID == 198 && named("Uncorr"):
			c.offline = a.count()
		}
	}
	return c
}

func judgeSmartctl(output []byte) (api.DiskCondition, string) {
	var o smartctlOutput
	var oddValue *json.UnmarshalTypeError // the other values are still decoded
	if err := json.Unmarshal(output, &o); err != nil && !errors.As(err, &oddValue) {
		return api.DiskUnknown, "smartctl printed no valid JSON; version 7 or later is needed"
	}
	var causes, worn []string
	for _, a := range o.Attributes.Table {
		if a.WhenFailed != "now" {
			continue
		}
		if causes = append(causes, a.Name); !strings.Contains(a.Name, "Temp") {
			worn = append(worn, a.Name+" is below its threshold")
		}
	}
	switch condition, reason := o.counters().judge("SMART", worn...); {
	case o.Status.Passed == false:
		cause := cmp.Or(o.Status.SCSI.Exception, strings.Join(causes, ", "), "the drive predicts its failure")
		return api.DiskFailing, inventory.Printable([]byte("SMART: " + cause))
	case o.Support.Available == false || o.Support.Enabled == false: // a RAID volume passes regardless
		return api.DiskUnknown, "SMART is unavailable or disabled"
	case o.Status.Passed == true || condition == api.DiskWarning:
		return condition, reason
	case len(o.Smartctl.Messages) > 0:
		return api.DiskUnknown, inventory.Printable([]byte("smartctl: " + o.Smartctl.Messages[0].String))
	}
	return api.DiskUnknown, "smartctl gave no verdict"
}
