package resource

import (
	"cmp"
	"time"
)

// An Origin records how the agent came to own a resource.
type Origin string

const (
	// OriginCreated means that the agent created the resource.
	OriginCreated Origin = "created"
	// OriginAdopted means that the resource existed and a declaration adopted it.
	OriginAdopted Origin = "adopted"
	// OriginFound means that the resource already matched its declaration, so the agent
	// never changed it.
	OriginFound Origin = "found"
)

// An Owned is one entry in the agent's ledger of the resources that it manages. The
// control plane stores a copy of the ledger, so entries hold hashes of contents, never
// the contents.
type Owned struct {
	Ref    Ref    `json:"ref"`
	Origin Origin `json:"origin"`
	// Local marks a resource that was applied from a file on the machine. Declarations
	// from the control plane do not remove it.
	Local      bool      `json:"local,omitempty"`
	Since      time.Time `json:"since"`
	Generation int64     `json:"generation"` // generation of the declaration that last changed or confirmed the resource
	// Pending marks a write-ahead entry: the agent was about to change the resource and
	// has not recorded the result.
	Pending bool `json:"begun,omitempty"`
	// NotCreated marks a Pending entry for a resource that did not exist, if the agent's attempts to
	// create it have had no effect so far. There is nothing for the agent to remove.
	NotCreated bool `json:"not_created,omitempty"`
	// GivenUp means that an operator has told the agent to stop waiting for the resource to be
	// removed or stopped.
	GivenUp bool `json:"given_up,omitempty"`
	// Applied is the state last applied. Found is the state before the agent's first
	// change.
	Applied State `json:"applied,omitempty"`
	Found   State `json:"found,omitempty"`
	// Unmanaged is set for a file that is declared without contents. It holds the fields that have left
	// Applied, as the agent last applied them. It always has the hash of the contents that the agent last
	// wrote or, if it never wrote any, that it found.
	Unmanaged State `json:"unmanaged,omitempty"`
	// Original is the path of an adopted file's backup, relative to the agent's state
	// directory. It is empty as long as the agent has not managed the file's contents.
	Original string `json:"original,omitempty"`
	// OriginalLost means that the backup of an adopted file was lost with the agent's state, so the
	// file cannot be restored when it is no longer declared.
	OriginalLost bool `json:"original_lost,omitempty"`
	// WasAutomatic means that the agent removed the mark "automatically installed" from a package that
	// was already installed. The agent restores the mark when the package is no longer declared.
	WasAutomatic bool `json:"was_automatic,omitempty"`
	// Conflict marks an adopted resource that differs from its declaration and awaits a
	// resolution.
	Conflict bool `json:"conflict,omitempty"`
	// Resolved is "keep" if an operator settled a conflict by keeping the machine's version of the
	// resource. Generation is then the generation in which that choice was made.
	Resolved Resolution `json:"resolved,omitempty"`
	// Overruled means that someone on the machine chose to keep the machine's version of the resource
	// ("keep"), although the declaration said to overwrite it ("take"). The agent ignores "take"
	// until it has received a declaration that does not specify "take" for the resource.
	Overruled bool `json:"overruled,omitempty"`
	// Halted means that the agent stopped the resource, because a disk it depends on is
	// missing or the machine was permanently removed from the fleet (expunged).
	Halted bool `json:"halted,omitempty"`
	// Stopped means that a workload was declared as stopped, and the agent has seen that it is stopped.
	Stopped bool `json:"stopped,omitempty"`
	// Exclusive is a copy of Resource.Exclusive: another node may take the workload over, so the
	// agent must stop the workload once it is no longer declared.
	Exclusive bool `json:"exclusive,omitempty"`
	// RevertCount counts how often the agent has recently undone a change that a person or another
	// program made to the resource. RevertedAt is when it last did.
	RevertCount int        `json:"undone,omitempty"`
	RevertedAt  *time.Time `json:"undone_at,omitempty"`
	// Root identifies the root file system in which the resource was last applied. It is
	// empty on a machine that does not boot from an image.
	Root string `json:"root,omitempty"`
	// Needs holds the resource's edges in the Graph, for use once it is no longer declared. Version
	// 0.1.0 recorded none.
	Needs []Ref `json:"needs,omitempty"`
	// RestartOn, ReloadOn and Position are likewise recorded for a workload. Position is its place
	// among the workloads, in the order in which they were applied.
	RestartOn []Ref `json:"restart_on,omitempty"`
	ReloadOn  []Ref `json:"reload_on,omitempty"`
	Position  int   `json:"position,omitempty"`
	// RestartDigest and ReloadDigest identify the state of the resources in RestartOn and ReloadOn
	// when the service or container last loaded them.
	RestartDigest string `json:"triggers,omitempty"`
	ReloadDigest  string `json:"reload_digest,omitempty"`
	// Restarted is the generation of the newest operator's request for a restart (Workload.Restart)
	// that the agent has handled for this resource.
	Restarted int64 `json:"restarted,omitempty"`
	// OutdatedInstance identifies the run of an unmanaged service or container that has not
	// loaded its changed configuration.
	OutdatedInstance string `json:"outdated_instance,omitempty"`
}

// A Removal is the action taken on a resource that is no longer declared.
type Removal string

const (
	RemovalRemove  Removal = "remove"  // delete a resource that the agent created
	RemovalRestore Removal = "restore" // restore the state before adoption
	RemovalStop    Removal = "stop"    // stop the service and keep its unit
	RemovalForget  Removal = "forget"  // leave the resource in place, unmanaged
	RemovalUnmount Removal = "unmount" // unmount the disk and keep its data
	RemovalRejoin  Removal = "rejoin"  // make a former member of the pool a member again, if its slot in the pool still exists
)

// OriginText returns the origin, followed by any pending or conflict status.
func (o Owned) OriginText() string {
	switch {
	case o.GivenUp:
		return string(o.Origin) + ", given up"
	case o.NotCreated:
		return "not created"
	case o.Pending:
		return string(o.Origin) + ", not finished"
	case o.Conflict:
		return string(o.Origin) + ", in conflict"
	case o.OriginalLost:
		return string(o.Origin) + ", original lost"
	case o.Resolved == ResolveKeep:
		return string(o.Origin) + ", kept"
	}
	return string(o.Origin)
}

// Removal returns the action to take when the resource is no longer declared. Packages
// are never uninstalled, because running software may need them. Resources that the
// agent never changed are left alone.
func (o Owned) Removal() Removal {
	if o.OriginalLost && o.Ref.Kind().IsPath() {
		return RemovalForget // there is no backup to restore
	}
	if o.Exclusive && o.Origin == OriginAdopted && o.Ref.Kind() == KindService {
		return RemovalStop // restoring it could leave it running after another node has taken over
	}
	r := o.Ref.Kind().traits().removal
	switch o.Origin {
	case OriginCreated:
		return cmp.Or(r.created, RemovalForget)
	case OriginAdopted:
		return cmp.Or(r.adopted, RemovalForget)
	case OriginFound:
		return cmp.Or(r.found, RemovalForget)
	}
	return RemovalForget
}
