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
	// Seed determines the IDs of new placements, rollouts and guests.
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
	// Lost says, by node ID, what each node may be running after the database was restored from a backup.
	Lost map[string]blueprint.LostState
	// Incarnation increases each time that an admin accepts that the database has returned to an earlier
	// state, as in a restore from a backup. See checkpoint.Checkpoint.
	Incarnation int64
	// Accepting lists the IDs of nodes whose agent has a declaration that a restored database has lost
	// (see Node.Held), and for which an admin is accepting that difference now. The GuestClaims of
	// these nodes take effect.
	Accepting []string
	// Behind lists the periods in which the control plane was overloaded. They postpone deadlines; see
	// hasMissed.
	Behind lag.Periods

	// previewSkipsWaits is set for the later steps of a preview. They skip everything that only takes time,
	// such as the minimum healthy time, DNS caches and the commands of modules.
	previewSkipsWaits bool
	// assumeRebooting is the ID of a node whose turn in a reboot rollout a preview assumes to have
	// begun. assumePatching means that this turn installs updates.
	assumeRebooting string
	assumePatching  bool
}

// A Node is a node's stored record and its latest observed state.
type Node struct {
	ID           string
	Hostname     string
	Serial       string // machine serial number; names a node without a hostname
	Address      string
	Disputed     string                // why the address reported by the agent was rejected, if it was
	Registration api.RegistrationState // the planner changes the node only in the state Approved
	Policy       api.NodePolicy
	PolicySeq    int64 // number of the audit entry that set Policy; the node with the lowest is first to use the disruption budget
	State        api.NodeState
	Labels       map[string]string
	Values       map[string]string   // template values set on the node, which override those of modules
	Forced       bool                // an operator exempted the node's drain or removal from the disruption budget
	Reservoir    module.Capacity     // reserved capacity, never allocated to placements
	Disks        []Disk              // adopted disks
	Claims       []string            // external schedulers that hold a workload claim on the node or one of its disks
	Disconnected bool                // the agent is not connected
	Floor        int64               // the generation of the node's newest declaration, whatever caused it
	Planned      int64               // the node's generation in the blueprint from which its newest declaration was made
	Own          blueprint.Own       // resources declared directly on the node; no module may conflict with them
	OwnDisks     []blueprint.OwnDisk // the disks that Own mounts, even those that are no longer in Disks
	OwnChange    *OwnChange          // nil unless a change of Own has yet to be verified
	Seen         *Seen               // nil if the agent has never reported

	// EvidenceLeeway is added to MaxEvidenceAge, the age up to which the planner relies on this node's
	// health probes. It is negative to leave time for storing the plan, and positive if the node's
	// answers are so slow that they would always be too old.
	EvidenceLeeway time.Duration
	// LastContact is when a disconnected agent last polled or reported. On a slow network,
	// reports still arrive while the agent counts as disconnected between two polls.
	LastContact time.Time
	// Held means that the database was restored from a backup, and the agent has a newer declaration
	// that the database has lost. The agent receives nothing until the blueprint matches that
	// declaration, or an admin accepts the difference. Until then, changes to the node's placements
	// disrupt nothing, and the agent's reports say nothing about them.
	Held bool
	// Paused means that an operator has paused the node's configuration; see config_pause.go.
	Paused bool
	// Unchecked means that the database was restored from a backup, and the agent has not reported since.
	Unchecked bool

	// Loopback is the node's reserved address if that is a loopback address, as in "muster dev".
	// Only DNS, migrations and the overlay use it, and only if the node has no Address.
	Loopback string
	// AssignedAddress is the address that booters give the node at its next boot, or "" if they give it none. It
	// differs from Address while the node has yet to take an address that an operator has set.
	AssignedAddress string

	// FirstBootWait says what a new node waits for until the first boot of its cloud image is known to
	// have succeeded. It is "" otherwise.
	FirstBootWait string

	// OverlayKey is the WireGuard public key that the agent has proved to hold, or "".
	OverlayKey string

	// KeyHolder means that an admin has allowed the node to run the control plane.
	KeyHolder bool

	// FaultySince is when the node's oldest unacknowledged critical fault (condition) began, or zero if
	// it has none.
	FaultySince time.Time

	// Unfenced means that the node is expunged, with no evidence yet that its workloads have stopped.
	Unfenced bool

	// Quorum is the node's trust quorum, the group of nodes that together hold the secret that unlocks
	// their encrypted disks, or nil. It must not be modified.
	Quorum *membership.Quorum
	// QuorumWait says what the node waits for while it has yet to join its quorum, or has yet to leave
	// the quorum before it can be removed. It is "" otherwise.
	QuorumWait string

	Boot Boot
	// InitrdOnlyImage is the name of the node's image if that image cannot apply
	// declarations. Nothing is placed on such a node.
	InitrdOnlyImage string
	// Illumos means that the node runs SmartOS. It takes no placements, and needs no base modules.
	Illumos bool
}

// HasAnswered reports whether the agent's latest probe is no older than MaxEvidenceAge plus
// EvidenceLeeway.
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
	Failing   bool // the drive reports a fault; it keeps its placements and gets no new ones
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
	// Reverts lists the changes in the agent's declaration that it has reverted, and that are not in effect.
	Reverts   []resource.Revert
	OwnFailed bool // a resource declared directly on the node, not by a module, could not be applied
	// AwaitsRuntimeRestart means that the agent asks to restart Docker; see resource.Line.AwaitsRuntimeRestart.
	AwaitsRuntimeRestart bool
	// Age is the time since the agent last confirmed the health of its placements.
	Age time.Duration
	// HealthAt is when the control plane last received a change in the health of any placement.
	HealthAt time.Time
	// Unknown says why the health of a connected node is unknown, or is "". While it is set, all
	// placements are Outdated. See api.WhyHealthIsUnknown.
	Unknown api.HealthGap
	// RestartedAt is when the agent first connected after the node's latest restart, or zero.
	RestartedAt time.Time
	// HealthClock is when the health of any placement last changed, by the node's clock.
	HealthClock time.Time
	Profile     inventory.Profile
	Capacity    module.Capacity
	Disks       []SeenDisk // attached disks
	Placements  []SeenPlacement
	Tasks       map[string][]api.TaskResult // by placement ID
	// Pooled maps the ID of each disk that the node's storage pool may still use to the
	// reason for thinking so.
	Pooled map[string]string
}

// A SeenDisk is an attached disk. InUse reports whether the agent uses it.
type SeenDisk struct {
	ID    string
	InUse bool
}

// A SeenPlacement is the observed state of a placement that exists on the node, at least in part.
type SeenPlacement struct {
	ID       string
	Healthy  bool
	CaughtUp bool   // it has caught up with its replicas, or has nothing to catch up with
	Reason   string // why the placement is unhealthy or has not caught up with its replicas
	// Doubtful means that the placement is not Healthy, but no probe has found it down. For example, a
	// process usually keeps serving when one of its files cannot be changed, or a helper of it has died.
	Doubtful bool
	// Answers means that the placement is Doubtful, and has passed its latest probe or has nothing to probe.
	Answers bool
	// InProgress says what the agent is still doing to apply, stop or remove the placement, or is "".
	InProgress string
	// Outdated means that Healthy and CaughtUp come from a probe made before the
	// placement's current revision was applied, or before a restart; see Seen.Unknown.
	Outdated  bool
	Failing   bool         // the latest probe failed, but too few have failed to make it unhealthy
	Failed    bool         // one of its resources could not be applied
	Kept      bool         // a resource differs from its declaration, and the agent waits for a person
	Locked    bool         // it is waiting for the key of an encrypted disk
	CanGiveUp resource.Ref // a resource that the agent has failed to remove or stop, and could be told to give up on; or ""
	Shared    bool         // it should have stopped, but something else declares the same workloads
	Since     time.Time    // start of the current healthy period, by the node's clock
	// HealthyFor is a lower bound on the length of the current healthy period, from the node's reports.
	HealthyFor time.Duration
	// Guest is the state of the placement's virtual machine, or nil. GuestOutdated means that this state
	// was read before the placement's current revision was applied.
	Guest         *resource.GuestStatus
	GuestOutdated bool
	// BootedAt is when the guest was booted, by the node's clock. It is zero if the module has a health
	// check, which then shows whether the guest is up.
	BootedAt time.Time

	FailedResources []resource.Ref // the reasons for Failed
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
