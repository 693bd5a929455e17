package planner

import (
	"strconv"
	"time"

	"muster.internal/api"
	"muster.internal/api/module"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/domain/lag"
	"muster.internal/internal/domain/membership"
)

// An Input holds everything that a plan depends on.
type Input struct {
	// Parent is the current target blueprint, or nil if there is none.
	Parent *api.Blueprint
	// ID, CreatedAt and Reason are copied to the new blueprint, if one is created.
	// CreatedAt is also the current time for deadlines.
	ID        string
	CreatedAt time.Time
	Reason    string
	// Seed determines placement IDs. Each node has its own stream.
	Seed uint64
	// Modules holds the desired version of each module.
	Modules []module.Module
	Nodes   []Node
	Booters []Booter
	Budget  api.Budget
	// Window is the state of the budget's maintenance windows at CreatedAt.
	Window api.WindowStatus
	// Secrets holds the newest version of each secret.
	Secrets map[string]int64
	// Cleaned holds the IDs of placements that a stored blueprint shows as finished (see IsFinished),
	// and that are cleaned up. They are dropped from the blueprint.
	Cleaned map[string]bool
	// Lost says, by node ID, what nodes may be running since the database went back in time.
	Lost map[string]blueprint.LostState
	// Incarnation increases each time that an admin accepts that. See checkpoint.Checkpoint.
	Incarnation int64
	// Accepting lists the held nodes that an admin is accepting now, with their GuestClaims.
	Accepting []string
	// Behind says when the control plane was behind, which postpones deadlines; see hasMissed.
	Behind lag.Periods

	assumeVerified  bool   // a preview does not wait for the minimum healthy time
	assumeRebooting string // the node whose turn in a reboot rollout a preview assumes
	assumePatching  bool   // that turn installs updates
}

// A Node is a node's stored record and its latest observed state.
type Node struct {
	ID           string
	Hostname     string
	Serial       string // machine serial number; names a node without a hostname
	Address      string
	Disputed     string                // why the address reported by the agent was rejected, if it was
	Registration api.RegistrationState // the planner leaves the node unchanged unless this is approved
	Policy       api.NodePolicy
	PolicySeq    int64 // the audit entry that set Policy; of two nodes, the earlier gets the disruption budget first
	State        api.NodeState
	Labels       map[string]string
	Values       map[string]string   // the node's own values, which override those of modules
	Forced       bool                // an operator exempted the node's drain or removal from the disruption budget
	Reservoir    module.Capacity     // reserved capacity, never allocated to placements
	Disks        []Disk              // adopted disks
	Claims       []string            // external schedulers that hold a workload claim on the node or one of its disks
	Disconnected bool                // the agent is not connected
	Floor        int64               // the newest generation declared for the node from any source
	Planned      int64               // the blueprint generation that declaration Floor contains
	Own          blueprint.Own       // the node's own resources, which no module may conflict with
	OwnDisks     []blueprint.OwnDisk // the disks that they mount, including those that have left Disks
	Seen         *Seen               // nil if the agent has never reported

	// EvidenceLeeway is added to the age that evidence may have. It is negative to leave time for storing
	// the plan, and positive if the node's answers cannot arrive in time.
	EvidenceLeeway time.Duration
	// LastContact is when a disconnected agent last polled or reported. On a slow network,
	// reports still arrive while the agent counts as disconnected between two polls.
	LastContact time.Time
	// Held means that the agent keeps a declaration which the database lost. It receives nothing
	// until its share equals that declaration or an admin accepts the difference, so changes to
	// the share need no pacing, and what the agent reports says nothing about the share.
	Held bool
	// Unchecked means that the database went back in time, and the agent has not reported since.
	Unchecked bool

	// Loopback is the node's reserved address if that is a loopback address, as in "muster dev".
	// Only DNS, migrations and the overlay use it, and only if the node has no Address.
	Loopback string

	// FirstBootWait is set while a new node's cloud image is not known to be configured as planned.
	FirstBootWait string

	// OverlayKey is the WireGuard public key that the agent has proved to hold, or "".
	OverlayKey string

	// KeyHolder means that an admin has allowed the node to run the control plane.
	KeyHolder bool

	// FaultySince is when the oldest of its unacknowledged critical conditions began, or zero if it has none.
	FaultySince time.Time

	// Unfenced means that the node is expunged, with no evidence yet that its work has stopped.
	Unfenced bool

	// Quorum is the trust quorum to which the node is assigned, or nil. It must not be modified.
	Quorum *membership.Quorum
	// QuorumWait is set while the node has yet to join a quorum, or to leave it for its removal.
	QuorumWait string

	Boot Boot
	// InitrdOnlyImage is the name of the node's image if that image cannot apply
	// declarations. Nothing is placed on such a node.
	InitrdOnlyImage string
	// Illumos means that the node runs SmartOS. It takes no placements, and needs no base modules.
	Illumos bool
}

// HasAnswered reports whether the agent's latest probe is at most MaxEvidenceAge old, apart from its leeway.
func (n *Node) HasAnswered() bool {
	return n.Seen != nil && n.Seen.Age <= MaxEvidenceAge+n.EvidenceLeeway
}

// A Disk is an adopted disk.
type Disk struct {
	ID        string
	Identity  string // hardware identity by which the agent finds the disk
	Title     string // display name; defaults to ID
	Policy    api.DiskPolicy
	State     api.DiskState
	Labels    map[string]string
	SizeMiB   int64
	Member    bool // in the node's storage pool, so not available to placements
	Encrypted bool
	Failing   bool // the drive says so; it keeps its placements and gets no new ones
	// ReplacedBy is the ID of the disk that replaces this one in the pool.
	ReplacedBy string
	Claims     []string // external schedulers that hold a workload claim on the disk
}

// Seen is a node's state as its agent last reported it. It may be stale, so every
// decision based on it must check its declaration generation first.
type Seen struct {
	CurrentGeneration int64 // the declaration generation that the agent has received
	Reconciled        int64 // the declaration generation that the agent has applied and verified
	ZoneVersion       int64 // the version of the DNS zone that the node has loaded
	// Reverts lists the parts of that declaration which are not in effect.
	Reverts   []resource.Revert
	OwnFailed bool // one of the node's own resources could not be applied
	// Age is the time since the agent last confirmed the health of its placements.
	Age time.Duration
	// HealthAt is when the control plane received the latest change to that health.
	HealthAt time.Time
	// Unknown is api.WhyHealthIsUnknown for a connected node. While it is set, all placements are Outdated.
	Unknown api.HealthGap
	// RestartedAt is when the agent first connected after the node's latest restart, or zero.
	RestartedAt time.Time
	// HealthClock is the latest time in that health, by the node's clock.
	HealthClock time.Time
	Profile     inventory.Profile
	Capacity    module.Capacity
	Disks       []SeenDisk // attached disks
	Placements  []SeenPlacement
	Tasks       map[string][]api.TaskResult // by placement ID
	// Pooled maps the ID of each disk that the node's storage pool may still use to the
	// reason.
	Pooled map[string]string
}

// A SeenDisk is an attached disk. InUse reports whether the agent uses it.
type SeenDisk struct {
	ID    string
	InUse bool
}

// A SeenPlacement is a placement that exists on the node, at least in part. CaughtUp is
// also true if it has nothing to catch up with.
type SeenPlacement struct {
	ID       string
	Healthy  bool
	CaughtUp bool
	Reason   string // why the placement is unhealthy or has not caught up with its replicas
	// Doubtful means that it is not Healthy, but no probe has found it down: a process
	// usually keeps serving when one of its files cannot be changed.
	Doubtful bool
	// Answers means that it is Doubtful, and has passed its latest probe or has nothing to probe.
	Answers bool
	// Outdated means that Healthy and CaughtUp come from a probe made before the
	// placement's current revision was applied, or before a restart; see Seen.Unknown.
	Outdated  bool
	Failing   bool         // the latest probe failed, although the verdict is still healthy
	Failed    bool         // one of its resources could not be applied
	Kept      bool         // the agent leaves one of its resources different from the declaration, until a person acts
	Locked    bool         // it is waiting for the key of an encrypted disk
	CanGiveUp resource.Ref // a resource that the agent cannot remove or stop, if it should have
	Shared    bool         // it should have stopped, but others on its node keep its workloads running
	Since     time.Time    // start of the current healthy period, by the node's clock
	// HealthyFor is a lower bound on the length of that period, from the node's reports.
	HealthyFor time.Duration
	// Guest is the state of its virtual machine, or nil. GuestOutdated is like Outdated.
	Guest         *resource.GuestStatus
	GuestOutdated bool
	// BootedAt is when its guest was booted, by the node's clock. It is zero if a health check tells when that is up.
	BootedAt time.Time
}

// profileLookup returns a function that reads a field of a node's OS profile by the
// name used in a module's "needs".
func profileLookup(p *inventory.Profile) func(string) string {
	return func(name string) string {
		switch name {
		case "arch":
			return p.Arch
		case "container_runtime":
			return p.ContainerRuntime
		case "firmware":
			return p.Firmware
		case "graphical_session":
			return strconv.FormatBool(p.Graphical)
		case "kernel":
			return p.Kernel
		case "os":
			return p.OS
		case "os_version":
			return p.OSVersion
		case "package_manager":
			return p.PackageManager
		case "service_manager":
			return p.ServiceManager
		case "virtualised":
			return strconv.FormatBool(p.Virtualised)
		case "zfs":
			return p.Pools
		}
		return ""
	}
}
