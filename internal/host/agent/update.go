package agent

import (
	"fmt"
	"time"

	"muster.internal/api/resource"
)

const (
	// CandidateTimeout is how long a newly installed agent version may run without
	// reaching the control plane. After that it is rolled back, provided that the
	// previous version can connect.
	CandidateTimeout     = 5 * time.Minute
	maxCandidateFailures = 3 // abnormal exits before a rollback
)

// A Candidate is an installed agent version that has not yet connected to the control
// plane. Versions are identified by the digest of the executable.
type Candidate struct {
	Digest   string `json:"digest"`
	Since    Moment `json:"since"` // when this version first started during the current boot
	Failures int    `json:"failures,omitempty"`
	// Outage is set if, at the last check, the previous agent version could not reach the control plane
	// either. The failure to connect then says nothing about this version.
	Outage bool `json:"outage,omitempty"`
}

// A RolledBack records an agent version that was replaced by its predecessor.
type RolledBack struct {
	Digest  string    `json:"digest"`
	Package string    `json:"package,omitempty"` // version as reported by the package manager
	Reason  string    `json:"reason"`
	At      time.Time `json:"at"`
	// Restored is the digest of the earlier version that was put back.
	Restored string `json:"restored,omitempty"`
}

// InEffect describes the rollback for a report. It returns nil if there was no rollback, or if an
// operator has ended it by installing another version. runningDigest is the digest of the running
// agent's executable, and installedPackage is the version that the package manager reports.
func (b RolledBack) InEffect(runningDigest, installedPackage string) *resource.AgentRollback {
	packageReplaced := b.Package != "" && b.Package != installedPackage
	if b.Digest == "" || b.Restored != runningDigest || packageReplaced {
		return nil
	}
	return &resource.AgentRollback{Version: b.Package, Reason: b.Reason, At: b.At}
}

// A Verdict says whether the installed agent version may stay or must be rolled back.
type Verdict int

const (
	Proven    Verdict = iota // this version has reached the control plane before, or no version ever has
	Probation                // this version still has time to reach the control plane
	Overdue                  // out of time; roll back if the previous version can reach the control plane now
	Rejected                 // roll back to the previous version
)

// Judge decides whether the installed agent version must be rolled back. It returns the updated
// candidate, a verdict and the reason for a rollback. Crashes count against a version; failing to reach
// a control plane that is down does not. The arguments are:
//   - installed: the digest of the installed version
//   - proven: the digest of the last version that reached the control plane
//   - last: the most recent rollback
//   - failed: whether the agent's process has just exited abnormally
//   - timeout: how long a new version may take to connect
func (c Candidate) Judge(installed, proven string, last RolledBack, failed bool, timeout time.Duration, now Moment) (Candidate, Verdict, string) {
	switch {
	case proven == "" || installed == proven:
		return Candidate{}, Proven, ""
	case installed == last.Digest:
		return Candidate{}, Rejected, "it was already rolled back: " + last.Reason
	case installed != c.Digest:
		c = Candidate{Digest: installed, Since: now}
	case c.Since.Boot != now.Boot:
		c.Since = now // the machine was off for an unknown time, so restart the timer
	}
	if failed {
		c.Failures++
	}
	switch {
	case c.Failures >= maxCandidateFailures:
		return c, Rejected, fmt.Sprintf("it failed %d times and never connected", c.Failures)
	case now.Up-c.Since.Up >= timeout:
		return c, Overdue, fmt.Sprintf("it did not connect within %v, but the previous version can", timeout)
	}
	return c, Probation, ""
}

// IsAgentVersion reports whether the installed version of the agent's package is the declared one.
// The declaration may omit the release suffix "-1" that rpm and pacman append, so that one declaration
// suits every distribution.
func IsAgentVersion(installed, declared string) bool {
	return installed == declared || installed == declared+"-1"
}

// blocksInstall reports whether r declares the version of the agent's package that was rolled back.
// The agent never reinstalls that version, even if an operator has installed another since. A
// declaration without a version is blocked while the package's current state shows the rolled-back
// version as installed.
func (b RolledBack) blocksInstall(r *resource.Resource, current resource.State) bool {
	if b.Package == "" || r.Ref() != resource.AgentPackage {
		return false
	}
	if IsAgentVersion(b.Package, r.Package.Version) {
		return true
	}
	return r.Package.Version == "" && current[resource.FieldVersion] == b.Package
}

// isMislabeledAgent reports whether r declares a version of the agent's package that is installed, although
// the installed program is another version. A package's label says nothing about the program inside it, so
// only the program can tell, once it runs.
func (a *applier) isMislabeledAgent(r *resource.Resource, current resource.State) bool {
	if r.Ref() != resource.AgentPackage || a.RunsInstalledAgent == nil {
		return false
	}
	declared := r.Package.Version
	if declared == "" || current[resource.FieldVersion] != declared {
		return false
	}
	return !IsAgentVersion(declared, a.Version) && a.RunsInstalledAgent()
}
