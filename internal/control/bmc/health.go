package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
	"muster.internal/internal/domain/inventory"
)

// Each hardware fault (condition) that a BMC reports has a key, which starts with one of these
// prefixes.
const (
	keyHealth = "health/"
	keySensor = "sensor/"
	keyDrive  = "drive/"
	keyLog    = "log/"
)

// Health is the result of one check of the hardware faults that a BMC reports.
type Health struct {
	condition.Report
	// LogCursor marks how far the event log was read. Pass it to the next check once Report is stored.
	LogCursor string
}

// Inventory is a machine's current BIOS settings and running firmware. Each is nil if it could not be read.
type Inventory struct {
	Settings map[string]string
	Firmware []inventory.Firmware
}

// Unchecked returns the Health of a machine whose BMC could not be asked.
func Unchecked(logCursor, reason string) Health {
	return Health{condition.Report{Source: api.SourceBMC, Unchecked: map[string]string{"": reason}}, logCursor}
}

func (c *controller) Health(ctx context.Context, logCursor string) Health {
	h := &healthCheck{redact: c.redact, Health: Health{
		condition.Report{Source: api.SourceBMC, Unchecked: map[string]string{}}, logCursor,
	}}
	c.driver.checkHealth(ctx, h)
	return h.Health
}

func (c *controller) Inventory(ctx context.Context) Inventory { return c.driver.inventory(ctx) }

// A healthCheck collects a driver's findings during one call of Controller.Health.
type healthCheck struct {
	Health
	redact func(string) string
}

func (h *healthCheck) add(f condition.Finding) {
	f.Message = h.redact(f.Message)
	h.Findings = append(h.Findings, f)
}

// skip records that the faults whose keys start with prefix could not be checked, because a read from
// the BMC failed with err. partName names what was being read, for the message. If skip is called again
// for the same prefix, the first message stays.
func (h *healthCheck) skip(prefix, partName string, err error) {
	if errors.Is(err, context.DeadlineExceeded) {
		err = errors.New("the BMC is too slow")
	}
	h.Unchecked[prefix] = cmp.Or(h.Unchecked[prefix], h.redact(fmt.Sprintf("cannot read %s: %v", partName, err)))
}

// A partKind is a kind of hardware. Its value appears in the keys that identify hardware faults.
type partKind string

const (
	kindMemory      partKind = "memory"
	kindProcessor   partKind = "processor"
	kindBus         partKind = "bus"
	kindDrive       partKind = "drive"
	kindTemperature partKind = "temperature"
	kindFan         partKind = "fan"
	kindPower       partKind = "power"
	kindLeak        partKind = "leak"
	kindIntrusion   partKind = "intrusion"
	kindOther       partKind = "other"
)

var remedies = map[partKind]string{
	kindMemory:      "drain the machine, and replace the memory module that the BMC's event log names",
	kindProcessor:   "drain the machine, and give the BMC's event log to its vendor",
	kindBus:         "drain the machine, and reseat or replace the card that the BMC's event log names",
	kindDrive:       "check the drive and its cable, and replace it if it has failed",
	kindTemperature: "check the fans, the air flow and the temperature of the room",
	kindFan:         "reseat or replace the fan",
	kindPower:       "check the power cords and their feeds, and then the power supplies",
	kindLeak:        "power the machine off, and check it for coolant",
	kindIntrusion:   "close the chassis, and find out who opened it",
	kindOther:       "see the BMC's own console for the part and the cause",
}

// addSensor reports a sensor or part that is in a bad state now.
func (h *healthCheck) addSensor(key string, kind partKind, severity api.Severity, message string) {
	h.add(condition.Finding{Key: keySensor + key, Severity: severity, Message: message, Remedy: remedies[kind]})
}

// An event is an entry of an event log that reports a fault.
type event struct {
	key      string // equal for all entries about the same fault of the same part
	id       string // identifies this entry
	kind     partKind
	severity api.Severity // as the BMC or the IPMI specification rates it
	text     string
	ends     bool // the entry says that the fault is over
}

// mayCorrupt reports whether the fault is of a kind that may have corrupted data.
func (e event) mayCorrupt() bool {
	return e.kind == kindMemory || e.kind == kindProcessor || e.kind == kindBus
}

func (e event) isCritical() bool { return e.mayCorrupt() && e.severity == api.SeverityCritical }

// addEvents adds a finding for the newest event of each key, unless that event says that the fault is
// over. The events must be in the order in which they happened.
//
// An event is reported as critical only if it may have corrupted data. Other events become warnings,
// because a log entry may be years old, and a fault that persists also shows in a sensor or health rating.
func (h *healthCheck) addEvents(events []event) {
	seen := map[string]bool{}
	for _, e := range slices.Backward(events) {
		if seen[e.key] {
			continue
		}
		if e.ends && e.mayCorrupt() {
			continue // the data may still be corrupt, so the entry that began the fault is reported
		}
		seen[e.key] = true
		if e.ends {
			continue
		}
		if !e.isCritical() {
			e.severity = api.SeverityWarning
		}
		h.add(condition.Finding{
			Key: keyLog + string(e.kind) + "/" + e.key, Severity: e.severity, OneTime: true, Occurrence: e.id,
			Message: "the BMC logged " + e.text, Remedy: remedies[e.kind],
		})
	}
}

func (h *healthCheck) addFullLog() {
	h.add(condition.Finding{
		Key: keyLog + "full", Severity: api.SeverityWarning,
		Message: "the BMC's event log is full, so new faults may go unrecorded",
		Remedy:  "save the log and clear it, in the BMC's console or with ipmitool sel clear",
	})
}

// withReading returns a sentence such as `"CPU1 Temp" is critical at 95 C`.
func withReading(name, state, reading string) string {
	reading = strings.TrimSpace(reading)
	if reading != "" {
		state += " at " + reading
	}
	return fmt.Sprintf("%q %s", name, state)
}
