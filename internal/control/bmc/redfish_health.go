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

// A ratedSystem is a ComputerSystem, with the ratings of its subsystems.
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

// severityOf returns the worst of some values of Redfish's type Health, or "" if none is bad.
func severityOf(ratings ...string) (worst api.Severity) {
	for _, rating := range ratings {
		switch strings.ToLower(rating) {
		case "critical", "error": // the second is Dell's
			return api.SeverityCritical
		case "warning":
			worst = api.SeverityWarning
		}
	}
	return worst
}

func (s status) severity() api.Severity { return severityOf(s.Health, s.HealthRollup) }

// isInUse is false for an empty bay or an unused sensor, which vendors rate as anything.
func (s status) isInUse() bool { return !s.isAbsent() && s.State != "Disabled" }

func (s status) isAbsent() bool { return s.State == "Absent" }

func describeSeverity(s api.Severity) string {
	if s == api.SeverityCritical {
		return "critical"
	}
	return "degraded"
}

// faultyParts returns the subsystems that explain a system's rating, as far as it names them.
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

func (h *healthCheck) addRating(key, what string, s status, causes []string) {
	for _, c := range s.Conditions {
		causes = append(causes, cleanText(c.Message))
	}
	f := condition.Finding{
		Key: keyHealth + key, Severity: s.severity(), Remedy: remedies[kindOther],
		Message: fmt.Sprintf("the BMC rates %s as %s", what, describeSeverity(s.severity())),
	}
	if len(causes) > 0 { // a further cause withdraws an acknowledgement
		f.Occurrence = api.JoinList(causes)
		f.Message += fmt.Sprintf(": %q", cleanText(f.Occurrence))
	}
	h.add(f)
}

// addWorseRating reports a part whose fault the rating of its system does not include.
func (h *healthCheck) addWorseRating(key, what string, s, system status) {
	own, overall := s.severity(), system.severity()
	if own != "" && s.isInUse() && own != overall && overall != api.SeverityCritical {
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
	var system ratedSystem
	if err == nil {
		err = w.load(d.found.Path, &system)
	}
	if err != nil {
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
	w.checkLogs(h, system.LogServices) // first, because the sensors can take up all requests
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
		hasSensors = hasSensors || c.present > 0 || h.Unchecked[keySensor+name+"/"] != ""
	}
	if !hasSensors {
		h.skip(keySensor, "the sensors", errNotOffered)
	}
	w.checkDrives(h, system.resource)
}

func (w *walk) belongsToOtherHost(chassis resource) bool {
	links := func(system string) bool {
		return slices.ContainsFunc(chassis.Links.ComputerSystems, func(l link) bool { return samePath(l.Path, system) })
	}
	return !links(w.found.Path) && (slices.ContainsFunc(w.otherHosts, links) || w.namesOtherHost(baseName(chassis.Path)))
}

// A sensorCheck reads the sensors, fans and power supplies of one chassis.
type sensorCheck struct {
	*walk
	h       *healthCheck
	chassis string
	names   map[string]int // how often each was seen; HPE gives all power supplies one name
	present int            // the parts that are not listed as absent
}

func (c *sensorCheck) checkChassis(chassis resource) {
	// The older resources have everything in one response each, so they are preferred.
	if thermal, ok := c.follow(chassis.Thermal); ok {
		c.judge(kindTemperature, thermal.Temperatures)
		c.judge(kindFan, append(thermal.Fans.items, thermal.Redundancy...))
	}
	if power, ok := c.follow(chassis.Power); ok {
		c.judge(kindPower, slices.Concat(power.PowerSupplies.items, power.Voltages, power.Redundancy))
	}
	isOld := c.present > 0
	if !isOld {
		c.judge(kindOther, c.list(chassis.Sensors))
	}
	// A server with GPUs has dozens of chassis, each with subsystems that are empty.
	isOwn := slices.ContainsFunc(c.found.Links.Chassis, func(l link) bool { return samePath(l.Path, chassis.Path) })
	if c.present == 0 && !isOwn {
		return
	}
	if thermal, ok := c.follow(chassis.ThermalSubsystem); ok {
		if leaks, ok := c.follow(thermal.LeakDetection); ok {
			c.judge(kindLeak, c.list(leaks.LeakDetectors))
		}
		if !isOld {
			c.judge(kindFan, c.list(thermal.Fans.link))
		}
	}
	if !isOld {
		if power, ok := c.follow(chassis.PowerSubsystem); ok {
			c.judge(kindPower, c.list(power.PowerSupplies.link))
		}
	}
}

// follow reads a resource that the BMC need not have.
func (c *sensorCheck) follow(l link) (resource, bool) {
	p, err := c.resolve(l)
	return p, c.wasRead(l, err)
}

func (c *sensorCheck) list(collection link) []resource {
	all, err := c.members(collection, nil)
	c.wasRead(collection, err)
	return all
}

func (c *sensorCheck) wasRead(l link, err error) bool {
	if l.Path != "" && err != nil && !errors.Is(err, errNotOffered) {
		c.h.skip(keySensor+c.chassis+"/", "some sensors", err)
	}
	return err == nil
}

var readingKinds = map[string]partKind{
	"Temperature": kindTemperature, "Rotational": kindFan, "Voltage": kindPower, "Current": kindPower, "Power": kindPower,
}

func (c *sensorCheck) judge(kind partKind, parts []resource) {
	for _, p := range parts {
		name := cleanText(cmp.Or(p.Name, p.FanName, p.ID, p.MemberID, string(kind)))
		seen := string(kind) + name // a fan and its sensor may have one name, and are one condition
		if c.names[seen]++; c.names[seen] > 1 {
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

// rate returns how bad the state of a sensor or part is, or "". The BMC's own rating outranks a threshold,
// which counts only where there is none.
func (p resource) rate(kind partKind, machineIsOn bool) api.Severity {
	reading := cmp.Or(p.Reading, p.ReadingCelsius, p.ReadingVolts)
	upper := cmp.Or(p.UpperThresholdCritical, p.Thresholds.UpperCritical.Reading)
	lower := cmp.Or(p.LowerThresholdCritical, p.Thresholds.LowerCritical.Reading)
	switch {
	case !p.Status.isInUse(), reading == nil && kind == kindTemperature: // such as that of an empty port
		return ""
	case p.Status.Health != "" || reading == nil || !machineIsOn:
		return severityOf(p.Status.Health)
	case upper != nil && *upper > 0 && *reading > *upper, lower != nil && *reading != 0 && *reading < *lower:
		return api.SeverityWarning // vendors write 0 for no threshold and for no reading
	}
	return ""
}

func (p resource) describeReading() string {
	switch {
	case p.ReadingCelsius != nil:
		return fmt.Sprintf("%g C", *p.ReadingCelsius)
	case p.ReadingVolts != nil:
		return fmt.Sprintf("%g V", *p.ReadingVolts)
	case p.Reading != nil && p.ReadingUnits == "Cel":
		return fmt.Sprintf("%g C", *p.Reading)
	case p.Reading != nil:
		return fmt.Sprintf("%g %.8s", *p.Reading, cleanText(p.ReadingUnits))
	}
	return ""
}
