package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/condition"
)

// A ratedSystem is a Redfish ComputerSystem, with the BMC's health ratings of its processors, memory
// and other subsystems.
type ratedSystem struct {
	resource
	ProcessorSummary, MemorySummary struct{ Status status }
	Oem                             struct {
		Hpe struct {
			AggregateHealthStatus map[string]struct{ Status status }
		}
		Dell struct{ DellSystem map[string]any }
	}
}

// severityOf returns the severity of the worst of the given Redfish health ratings, or "" if all are fine.
func severityOf(ratings ...string) (worst api.Severity) {
	for _, rating := range ratings {
		switch strings.ToLower(rating) {
		case "critical", "error": // Dell uses "error"
			return api.SeverityCritical
		case "warning":
			worst = api.SeverityWarning
		}
	}
	return worst
}

func (s status) severity() api.Severity { return severityOf(s.Health, s.HealthRollup) }

// isInUse is false for an empty bay or an unused sensor, whose health rating is meaningless.
func (s status) isInUse() bool { return !s.isAbsent() && s.State != "Disabled" }

func (s status) isAbsent() bool { return s.State == "Absent" }

func describeSeverity(s api.Severity) string {
	if s == api.SeverityCritical {
		return "critical"
	}
	return "degraded"
}

// faultyParts returns the sorted names of the system's subsystems that have a bad health rating.
func (s ratedSystem) faultyParts() []string {
	ratings := map[string]api.Severity{
		"Processors": s.ProcessorSummary.Status.severity(), "Memory": s.MemorySummary.Status.severity(),
	}
	for name, subsystem := range s.Oem.Hpe.AggregateHealthStatus {
		ratings[name] = cmp.Or(ratings[name], subsystem.Status.severity())
	}
	for property, value := range s.Oem.Dell.DellSystem {
		if name, ok := strings.CutSuffix(property, "RollupStatus"); ok && name != "SystemHealth" {
			ratings[name] = severityOf(fmt.Sprint(value))
		}
	}
	maps.DeleteFunc(ratings, func(_ string, s api.Severity) bool { return s == "" })
	return slices.Sorted(maps.Keys(ratings))
}

// addRating adds a finding for a part whose Redfish status s has a bad health rating. partName names the
// part, such as "the memory". The message lists the given causes and those in s.Conditions.
func (h *healthCheck) addRating(key, partName string, s status, causes []string) {
	for _, c := range s.Conditions {
		causes = append(causes, cleanText(c.Message))
	}
	f := condition.Finding{
		Key: keyHealth + key, Severity: s.severity(), Remedy: remedies[kindOther],
		Message: fmt.Sprintf("the BMC rates %s as %s", partName, describeSeverity(s.severity())),
	}
	if len(causes) > 0 {
		// A change of Occurrence withdraws an operator's acknowledgement, so the fault must be acknowledged
		// again if its causes change.
		f.Occurrence = api.JoinList(causes)
		f.Message += fmt.Sprintf(": %q", cleanText(f.Occurrence))
	}
	h.add(f)
}

// addWorseRating is like addRating, but adds the finding only if the part's status s is worse than that
// of the whole machine, which is the argument system.
func (h *healthCheck) addWorseRating(key, what string, s, system status) {
	own, overall := s.severity(), system.severity()
	isWorse := own != "" && own != overall && overall != api.SeverityCritical
	if isWorse && s.isInUse() {
		h.addRating(key, what, s, nil)
	}
}

func (d *redfishDriver) checkHealth(ctx context.Context, h *healthCheck) {
	defer func() {
		if d.transport.budget.err() == errOverBudget {
			h.add(condition.Finding{
				Key: "budget", Severity: api.SeverityWarning,
				Message: "muster stopped checking the BMC, because it sends far more data than any machine needs",
				Remedy:  "reset the BMC, and reinstall its firmware if this persists",
			})
		}
	}()
	w, err := d.startWalk(ctx)
	if err != nil {
		h.skip("", "the BMC", err)
		return
	}
	var system ratedSystem
	if err := w.load(d.found.Path, &system); err != nil {
		h.skip("", "the BMC", err)
		return
	}

	if system.Status.severity() != "" {
		h.addRating("system", "the system", system.Status, system.faultyParts())
	} else if system.Status.Health == "" && system.Status.HealthRollup == "" {
		h.skip(keyHealth+"system", "the system's health", errNotOffered)
	}
	h.addWorseRating("memory", "the memory", system.MemorySummary.Status, system.Status)
	h.addWorseRating("processors", "the processors", system.ProcessorSummary.Status, system.Status)

	// Read the logs first, because reading the sensors can use up all the requests that maxWalkRequests
	// allows.
	w.checkLogs(h, system.LogServices)

	all, err := w.members(w.root.Chassis, nil)
	if err != nil {
		h.skip(keyHealth+"chassis/", "the chassis", err)
		h.skip(keySensor, "the chassis", err)
	}
	hasSensors := false
	for _, chassis := range slices.DeleteFunc(all, w.belongsToOtherHost) {
		name := baseName(chassis.Path)
		h.addWorseRating("chassis/"+name, fmt.Sprintf("chassis %q", name), chassis.Status, system.Status)
		c := &sensorCheck{walk: w, h: h, chassis: name, names: map[string]int{}}
		c.checkChassis(chassis)
		// A chassis whose sensors could not be read counts as having some. That failure is already recorded.
		hasSensors = hasSensors || c.present > 0 || h.Unchecked[keySensor+name+"/"] != ""
	}
	if !hasSensors {
		h.skip(keySensor, "the sensors", errNotOffered)
	}

	w.checkDrives(h, system.resource)
}

// belongsToOtherHost reports whether a chassis belongs to another machine of the same BMC, and not to
// the machine that is being checked.
func (w *walk) belongsToOtherHost(chassis resource) bool {
	linksTo := func(system string) bool {
		return slices.ContainsFunc(chassis.Links.ComputerSystems, func(l link) bool { return samePath(l.Path, system) })
	}
	if linksTo(w.found.Path) {
		return false
	}
	return slices.ContainsFunc(w.otherHosts, linksTo) || w.namesOtherHost(baseName(chassis.Path))
}

// A sensorCheck reads the sensors, fans and power supplies of one chassis.
type sensorCheck struct {
	*walk
	h       *healthCheck
	chassis string
	names   map[string]int // how often each name was seen; HPE gives all power supplies the same name
	present int            // the number of parts that are not listed as absent
}

func (c *sensorCheck) checkChassis(chassis resource) {
	// The legacy resources Thermal and Power are preferred, because each needs only one request.
	if thermal, ok := c.follow(chassis.Thermal); ok {
		c.checkParts(kindTemperature, thermal.Temperatures)
		c.checkParts(kindFan, append(thermal.Fans.items, thermal.Redundancy...))
	}
	if power, ok := c.follow(chassis.Power); ok {
		c.checkParts(kindPower, slices.Concat(power.PowerSupplies.items, power.Voltages, power.Redundancy))
	}
	usesLegacy := c.present > 0
	if !usesLegacy {
		c.checkParts(kindOther, c.list(chassis.Sensors))
	}

	// A server with GPUs has dozens of chassis whose subsystems are empty. To save requests, the subsystems
	// are read only if the chassis has sensors, or the machine's ComputerSystem links to the chassis.
	isOwn := slices.ContainsFunc(c.found.Links.Chassis, func(l link) bool { return samePath(l.Path, chassis.Path) })
	if c.present == 0 && !isOwn {
		return
	}
	if thermal, ok := c.follow(chassis.ThermalSubsystem); ok {
		if leaks, ok := c.follow(thermal.LeakDetection); ok {
			c.checkParts(kindLeak, c.list(leaks.LeakDetectors))
		}
		if !usesLegacy {
			c.checkParts(kindFan, c.list(thermal.Fans.link))
		}
	}
	if !usesLegacy {
		if power, ok := c.follow(chassis.PowerSubsystem); ok {
			c.checkParts(kindPower, c.list(power.PowerSupplies.link))
		}
	}
}

// follow reads an optional resource, and reports whether that succeeded.
func (c *sensorCheck) follow(l link) (resource, bool) {
	p, err := c.resolve(l)
	return p, c.wasRead(l, err)
}

func (c *sensorCheck) list(collection link) []resource {
	all, err := c.members(collection, nil)
	c.wasRead(collection, err)
	return all
}

// wasRead reports whether err, the result of reading l, is nil. If the BMC offers the resource but it
// could not be read, wasRead marks the sensors of the chassis as unchecked.
func (c *sensorCheck) wasRead(l link, err error) bool {
	if l.Path != "" && err != nil && !errors.Is(err, errNotOffered) {
		c.h.skip(keySensor+c.chassis+"/", "some sensors", err)
	}
	return err == nil
}

var readingKinds = map[string]partKind{
	"Temperature": kindTemperature, "Rotational": kindFan, "Voltage": kindPower, "Current": kindPower, "Power": kindPower,
}

// checkParts adds a finding for each of the given sensors or parts that is faulty. A part's kind comes from
// its ReadingType, or from the argument kind if readingKinds lacks that type.
func (c *sensorCheck) checkParts(kind partKind, parts []resource) {
	for _, p := range parts {
		name := cleanText(cmp.Or(p.Name, p.FanName, p.ID, p.MemberID, string(kind)))
		// Append a number to a name that has already occurred. Names are counted separately for each value
		// of the argument kind, so a fan and its sensor of the same name get no number, and share one finding.
		seen := string(kind) + name
		c.names[seen]++
		if c.names[seen] > 1 {
			name = fmt.Sprintf("%s %d", name, c.names[seen])
		}
		if !p.Status.isAbsent() {
			c.present++
		}
		kind := cmp.Or(readingKinds[p.ReadingType], kind)
		if severity := p.rate(kind, strings.EqualFold(c.found.PowerState, "On")); severity != "" {
			message := withReading(name, "is "+describeSeverity(severity), p.describeReading())
			c.h.addSensor(c.chassis+"/"+name, kind, severity, message)
		}
	}
}

// rate returns the severity of the fault of a sensor or part, or "" if it has none. The reading is compared
// with the thresholds only if the BMC gives no health rating of its own, and the machine is on.
func (p resource) rate(kind partKind, machineIsOn bool) api.Severity {
	reading := cmp.Or(p.Reading, p.ReadingCelsius, p.ReadingVolts)
	upper := cmp.Or(p.UpperThresholdCritical, p.Thresholds.UpperCritical.Reading)
	lower := cmp.Or(p.LowerThresholdCritical, p.Thresholds.LowerCritical.Reading)
	switch {
	case !p.Status.isInUse():
		return ""
	case reading == nil && kind == kindTemperature:
		return "" // the sensor measures nothing, for example because it belongs to an empty port
	case p.Status.Health != "" || reading == nil || !machineIsOn:
		return severityOf(p.Status.Health)
	case upper != nil && *upper > 0 && *reading > *upper, lower != nil && *reading != 0 && *reading < *lower:
		// Zero is excluded because vendors write it for a missing threshold and for a missing reading.
		return api.SeverityWarning
	}
	return ""
}

func (p resource) describeReading() string {
	switch {
	case p.ReadingCelsius.isKnown():
		return fmt.Sprintf("%g C", *p.ReadingCelsius)
	case p.ReadingVolts.isKnown():
		return fmt.Sprintf("%g V", *p.ReadingVolts)
	case p.Reading.isKnown() && p.ReadingUnits == "Cel":
		return fmt.Sprintf("%g C", *p.Reading)
	case p.Reading.isKnown():
		return fmt.Sprintf("%g %.8s", *p.Reading, cleanText(p.ReadingUnits))
	}
	return ""
}
