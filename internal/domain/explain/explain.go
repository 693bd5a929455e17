// Package explain produces operator-facing diagnoses: why a machine does or does not
// boot, based on booter traces or a packet capture, and why a machine, node, disk or
// placement is in its current state.
//
// The package is pure: it uses no I/O or clock. It never decides what a machine is
// served. It calls boot.Decide with the current record and policy instead.
package explain

import (
	"cmp"
	"slices"
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/proto/dhcp"
)

// Evidence is the input for explaining the boot of one NIC.
type Evidence struct {
	Now      time.Time
	Record   api.BootRecord // has Synthesized set if no record is stored
	Policy   api.BootPolicy
	Machine  *api.Registration // nil if no machine has announced itself
	Commands []api.NodeCommand // outstanding commands for the machine's agent
	Removed  bool              // the machine's node is decommissioned
	Waiting  []api.Machine     // conflicting machines that use the NIC, newest last
	Window   api.Window        // the enrollment window, during which new machines may register
	Traces   []api.BootTrace
	Booters  []api.BooterStatus
	Head     int64                          // latest sequence number of the change feed
	Image    func(digest string) *api.Image // looks up an image in the control plane; returns nil if unknown
	// Disconnected is set if the machine's node is off or out of contact.
	Disconnected bool
	// SerialIsShared is set if the serial number of Machine can also stand for another machine.
	SerialIsShared bool
	// Tombstone returns the tombstone for a server UUID, or nil.
	Tombstone func(serverUUID string) *api.Expunged
}

const (
	// booterDownAfter is how long a booter must be silent before a failed boot is blamed on it.
	// It is longer than status.BooterSilence, after which the booter is merely shown as silent.
	booterDownAfter = 2 * time.Minute
	// stageTimeout is how long a boot stage may take before it counts as stuck.
	// Firmware retries much sooner.
	stageTimeout = 45 * time.Second
	// announceTimeout is how long an image may take from its last download to its
	// announcement.
	announceTimeout = 4 * time.Minute
)

// Boot diagnoses the network boot of one NIC and suggests next steps.
func Boot(e Evidence) api.BootExplanation {
	c := &diagnosis{Evidence: e, mac: e.Record.MAC}
	c.x = api.BootExplanation{MAC: e.Record.MAC, At: e.Now, Record: e.Record, Advice: []api.BootAdvice{}}
	c.x.Steps = mergeTraces(e.Traces, func(t api.BootTrace) []api.BootStep { return t.Steps })
	c.x.Others = mergeTraces(e.Traces, func(t api.BootTrace) []api.BootStep { return t.Others })
	c.x.Machine = machineOf(e.Machine)
	c.inspectSteps()
	c.x.Booters = c.describeBooters()
	c.diagnose()
	c.addNotes()
	return c.x
}

// A diagnosis is a boot explanation under construction.
type diagnosis struct {
	Evidence
	mac      string
	x        api.BootExplanation
	last     *api.ExplainedStep // the most recent step
	lastDHCP *api.ExplainedStep // the last DHCP message
	age      time.Duration      // time since the most recent step
}

// mergeTraces returns the boot requests that all booters recorded for the NIC, in time
// order.
func mergeTraces(ts []api.BootTrace, steps func(api.BootTrace) []api.BootStep) []api.ExplainedStep {
	all := []api.ExplainedStep{}
	for _, t := range ts {
		for _, s := range steps(t) {
			all = append(all, api.ExplainedStep{Booter: t.Booter, BootStep: s})
		}
	}
	slices.SortStableFunc(all, func(a, b api.ExplainedStep) int { return cmp.Compare(a.At.UnixNano(), b.At.UnixNano()) })
	return all
}

func machineOf(r *api.Registration) *api.ExplainedMachine {
	if r == nil {
		return nil
	}
	return &api.ExplainedMachine{ServerUUID: r.ServerUUID, State: r.State, Hostname: r.Hostname, Serial: r.Serial, LastSeen: r.LastSeen,
		Surveyed: r.SurveyedAt != nil, SurveyError: r.SurveyError, LastError: r.LastSetupError, Conflicts: len(r.Conflicts)}
}

// inspectSteps finds the last recorded boot request, the firmware that sent the last
// DHCP message, and the answer it would get now.
func (c *diagnosis) inspectSteps() {
	n := len(c.x.Steps)
	if n == 0 {
		return
	}
	at := c.x.Steps[n-1].At
	c.x.LastRequest = &at
	for i := n - 1; i >= 0; i-- {
		s := &c.x.Steps[i]
		if c.choseOtherBooter(s) {
			continue
		}
		if c.last == nil {
			c.last, c.age = s, c.Now.Sub(s.At)
		}
		if s.Via != boot.DHCP.String() {
			continue
		}
		if s.Reason == boot.Malformed.String() {
			if s == c.last {
				return // an earlier message does not predict the answer to this one
			}
			continue
		}
		var p dhcp.Packet
		if p.Parse(s.Packet) != nil {
			continue
		}
		c.lastDHCP = s
		f := Firmware(&p)
		c.x.Firmware = &f
		if d, ok := c.siteFor(s).Decide(&p); ok {
			v := d.Verdict()
			c.x.Now = &v
		}
		return
	}
}

// isInvalid reports whether a request was refused for its own form or file name.
func isInvalid(s *api.ExplainedStep) bool {
	return slices.ContainsFunc(boot.Reasons(), func(r boot.Reason) bool { return r.IsInvalid() && r.String() == s.Reason })
}

// choseOtherBooter reports whether a step went unanswered because the machine chose
// another muster booter. Such steps are ignored.
func (c *diagnosis) choseOtherBooter(s *api.ExplainedStep) bool {
	if s.Reason != boot.OtherServer.String() {
		return false
	}
	var p dhcp.Packet
	if p.Parse(s.Packet) != nil {
		return false
	}
	chosen := p.Addr(dhcp.OptServerID)
	return chosen.IsValid() && slices.ContainsFunc(c.Booters, func(b api.BooterStatus) bool { return slices.Contains(Addresses(&b), chosen) })
}

// siteFor returns the current inputs to boot.Decide for the booter that saw request s.
func (c *diagnosis) siteFor(s *api.ExplainedStep) Site {
	site := Site{Now: c.Now, Policy: c.Policy, Image: c.stagedImages(s.Booter)}
	if !c.Record.Synthesized {
		site.Record = &c.Record
	}
	if s.Loader != "" && s.Reason == boot.LoaderMissing.String() {
		site.NoLoader = map[string]bool{s.Loader: true}
	}
	for i := range c.Booters {
		if b := &c.Booters[i]; b.Booter == s.Booter {
			site.Servers, site.Signed, site.Proxy = Addresses(b), b.SignedLoaders, b.Proxy
			// The booter reports an error for as long as it refuses the network.
			site.Unreachable = s.Reason == boot.Unreachable.String() && len(b.Errors) > 0
		}
	}
	return site
}

// stagedImages returns a lookup for the images that a booter has downloaded and
// verified.
func (c *diagnosis) stagedImages(booter string) func(string) *api.Image {
	return func(digest string) *api.Image {
		for _, b := range c.Booters {
			if b.Booter == booter && slices.Contains(b.Staged, digest) {
				return c.Image(digest)
			}
		}
		return nil
	}
}

func (c *diagnosis) describeBooters() []api.ExplainedBooter {
	out := []api.ExplainedBooter{}
	var wants *api.ImageRef
	if c.x.Now != nil {
		wants = c.x.Now.Image
	}
	for _, b := range c.Booters {
		e := api.ExplainedBooter{Booter: b.Booter, LastSeen: b.LastSeen, Errors: b.Errors, Behind: max(0, c.Head-b.Seq),
			Alive:  !b.Stopped && b.LastSeen != nil && c.Now.Sub(*b.LastSeen) < booterDownAfter,
			Staged: wants == nil || slices.Contains(b.Staged, wants.Digest),
			Seen:   slices.ContainsFunc(c.Traces, func(t api.BootTrace) bool { return t.Booter == b.Booter && len(t.Steps) > 0 })}
		out = append(out, e)
	}
	return out
}

// countAlive returns the number of booters that are reporting.
func (c *diagnosis) countAlive() (n int) {
	for _, b := range c.x.Booters {
		if b.Alive {
			n++
		}
	}
	return n
}

func (c *diagnosis) setVerdict(v api.ExplainVerdict, cause, summary string) {
	c.x.Verdict, c.x.Cause, c.x.Summary = v, cause, summary
	if c.x.Since == nil && c.last != nil {
		at := c.last.First
		c.x.Since = &at
	}
}

// setSince sets Since to the start of the final run of steps that satisfy is.
func (c *diagnosis) setSince(is func(s *api.ExplainedStep) bool) {
	for i := len(c.x.Steps) - 1; i >= 0 && is(&c.x.Steps[i]); i-- {
		at := c.x.Steps[i].First
		c.x.Since = &at
	}
}

// advise adds a suggested action. command may be empty.
func (c *diagnosis) advise(text, command string) {
	c.x.Advice = append(c.x.Advice, api.BootAdvice{Text: text, Command: command})
}
