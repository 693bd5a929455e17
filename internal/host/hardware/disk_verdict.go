package hardware

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"regexp"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/inventory"
)

// driveCounters holds the counters that mean the same on ATA, SCSI and NVMe drives. It leaves out the
// counters of timeouts and link errors, which usually record an old cable fault or a power cut rather
// than a fault of the drive.
type driveCounters struct {
	pending, offline int64 // sectors that cannot be read now; rewriting them lowers the count
	reallocated      int64 // over the drive's life
	uncorrected      int64 // commands that lost data, over the drive's life
	percentUsed      int64 // of the rated endurance
}

// A drive gets a warning when its lifetime counters reach these limits. The limits are above one, because
// the counters never fall, and drives work for years with a few reallocated sectors or an uncorrected error.
const (
	reallocatedLimit = 100
	uncorrectedLimit = 2
)

// judge rates a drive by its counters. It returns DiskWarning and the reason, or else DiskHealthy. The
// argument source, such as "SMART", begins the reason. The remaining arguments describe faults that the
// caller has already found, and that cause a warning too.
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

// judgeHealthLog returns the condition that an NVMe drive's health log shows, and the reason for it.
func judgeHealthLog(log []byte) (api.DiskCondition, string) {
	mediaErrors := int64(min(binary.LittleEndian.Uint64(log[nvmeMediaErrors:]), math.MaxInt64))
	counters := driveCounters{uncorrected: mediaErrors, percentUsed: int64(log[nvmePercentUsed])}
	// Many drives report degraded reliability as soon as their rated endurance is used, and keep working
	// for years. That warning alone therefore does not mark such a drive as failing.
	const reliabilityDegraded = 1 << 2
	isOnlyWorn := log[nvmeCriticalWarning] == reliabilityDegraded && counters.percentUsed >= 100 && mediaErrors < uncorrectedLimit
	var set []string
	for i, text := range criticalWarnings {
		if log[nvmeCriticalWarning]&(1<<i) != 0 {
			set = append(set, text)
		}
	}
	if len(set) > 0 && !isOnlyWorn {
		return api.DiskFailing, "NVMe critical warning: " + strings.Join(set, ", ")
	}
	return counters.judge("NVMe")
}

// smartctlOutput is the part of smartctl's JSON that holds the drive's overall SMART status and its
// counters.
type smartctlOutput struct {
	Model    string `json:"model_name"`
	Smartctl struct{ Messages []struct{ String string } }
	Support  struct{ Available, Enabled any } `json:"smart_support"`
	Status   struct {
		Passed any // normally a bool; a *bool would decode any other JSON type as false, which means failing
		SCSI   struct {
			Exception string `json:"ie_string"`
			ASC, ASCQ int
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
	ID            int
	Name          string
	Value, Thresh int    // normalized; lower is worse
	WhenFailed    string `json:"when_failed"`
	Raw           struct {
		Value  int64
		String string
	}
}

// count returns the first number in smartctl's rendering of the raw value, because vendors may pack
// several numbers into one raw value.
func (a smartAttribute) count() (n int64) {
	if _, err := fmt.Sscanf(a.Raw.String, "%d", &n); err != nil {
		return a.Raw.Value
	}
	return n
}

// isPlausibleCount reports whether the raw value can be a number of faults. Some drives store a rate or
// several packed fields instead, which look like a huge count. A large count is therefore believed only
// if the drive has also lowered the normalized value.
func (a smartAttribute) isPlausibleCount() bool {
	// SSDs with a SandForce controller keep an error rate in attribute 187, not a count.
	isSandForceRate := a.ID == 187 && a.Thresh == 50 && a.Value > 100
	if isSandForceRate {
		return false
	}
	return a.count() <= math.MaxUint16 || (a.Value < 100 && a.count() < 1<<24)
}

// wearNames matches the names of the SMART attributes that track how much of an SSD's rated endurance
// is left.
var wearNames = regexp.MustCompile(`Wearout|Wear_Level|Life_?Left|Life(time)?_(Left|Remain|Used)|Remaining_Life|Endurance|End_of_Life`)

// isWornOut reports whether the attribute shows that an SSD's rated endurance is used. Many wear attributes
// have no failure threshold, and their normalized value stops at 1. The raw value must confirm the wear,
// because some healthy drives leave the normalized value at 0 or count it upward.
func (a smartAttribute) isWornOut() bool {
	switch {
	case !wearNames.MatchString(a.Name):
		return false
	case a.WhenFailed == "now":
		return true
	case a.Value > 1:
		return false
	case strings.Contains(a.Name, "Wearout"):
		// WD's attribute 230 counts upward, and unknown counters with this name have the value 0.
		return a.ID == 233 && a.Value == 1
	case a.ID != 202 && (strings.Contains(a.Name, "Left") || strings.Contains(a.Name, "Remain")):
		return a.count() <= 1 // the raw value is the remaining percentage
	}
	// The raw value is the number of erase cycles or the used percentage. Attribute 202 holds the used
	// percentage even if its name says "remaining".
	return a.count() >= 99
}

// counters extracts the drive's fault counters. Vendors reuse the IDs of ATA attributes, so an attribute
// counts only if its name in smartctl's database fits its ID, and if its value is plausible.
func (o *smartctlOutput) counters() driveCounters {
	c := driveCounters{reallocated: o.GrownDefects, pending: o.PendingDefects.Count, percentUsed: o.PercentUsed}
	for _, log := range o.ErrorLog {
		c.uncorrected += log.Uncorrected
	}
	for _, a := range o.Attributes.Table {
		named := func(word string) bool { return strings.Contains(a.Name, word) }
		switch {
		case !a.isPlausibleCount():
		case a.ID == 5 && (named("Realloc") || named("Retired")):
			c.reallocated = a.count()
		case a.ID == 187 && named("Uncorr"):
			c.uncorrected = a.count()
		case a.ID == 197 && a.count() == 1 && strings.Contains(o.Model, "MX500"):
			// On this model, the number of pending sectors alternates between 0 and 1 in normal use.
		case a.ID == 197 && named("Pending") && !named("ECC"):
			c.pending = a.count()
		case a.ID == 198 && named("Uncorr"):
			c.offline = a.count()
		}
	}
	return c
}

// judgeSmartctl returns the condition that smartctl's JSON output shows, and the reason for it. A drive
// that fails its SMART status only because its rated endurance is used gets a warning instead.
func judgeSmartctl(output []byte) (api.DiskCondition, string) {
	var o smartctlOutput
	var oddValue *json.UnmarshalTypeError // a value of an unexpected type is tolerated; the others are still decoded
	if err := json.Unmarshal(output, &o); err != nil && !errors.As(err, &oddValue) {
		return api.DiskUnknown, "smartctl printed no valid JSON; version 7 or later is needed"
	}
	var causes []string      // the names of the attributes that are failing now
	var found []string       // faults that deserve a warning
	var wornOut, faulty bool // whether the drive blames wear, or another fault, for a failed status
	for _, a := range o.Attributes.Table {
		if a.WhenFailed != "now" {
			if a.isWornOut() {
				found = append(found, a.Name+" shows that its rated endurance is used")
			}
			continue
		}
		causes = append(causes, a.Name)
		if !strings.Contains(a.Name, "Temp") {
			found = append(found, a.Name+" is below its threshold")
			if a.isWornOut() {
				wornOut = true
			} else {
				faulty = true
			}
		}
	}
	const failurePredicted, enduranceLimitMet = 0x5d, 0x73
	if o.Status.SCSI.ASC == failurePredicted && o.Status.SCSI.ASCQ == enduranceLimitMet {
		found = append(found, "its endurance limit is met")
		wornOut = true
	}
	isOnlyWorn := wornOut && !faulty
	condition, reason := o.counters().judge("SMART", found...)
	switch {
	case o.Status.Passed == false && !isOnlyWorn:
		cause := cmp.Or(o.Status.SCSI.Exception, strings.Join(causes, ", "), "the drive predicts its failure")
		return api.DiskFailing, inventory.Printable([]byte("SMART: " + cause))
	case o.Support.Available == false || o.Support.Enabled == false: // a RAID volume reports a pass even without SMART
		return api.DiskUnknown, "SMART is unavailable or disabled"
	case o.Status.Passed == true || condition == api.DiskWarning:
		return condition, reason
	case len(o.Smartctl.Messages) > 0:
		return api.DiskUnknown, inventory.Printable([]byte("smartctl: " + o.Smartctl.Messages[0].String))
	}
	return api.DiskUnknown, "smartctl gave no verdict"
}
