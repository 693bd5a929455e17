// Package resource defines declarations: ordered lists of the files, packages,
// services, containers and disks that a machine should have. It parses and validates
// them, compares desired and actual state, and defines the reports that the agent
// sends.
//
// The package does no I/O. Package agent orders the steps of an apply, and package
// linux performs them.
package resource

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// A Kind is a type of resource.
type Kind string

// The resource kinds, as named in JSON.
const (
	KindFile      Kind = "file"
	KindDirectory Kind = "directory"
	KindSymlink   Kind = "symlink"
	KindArchive   Kind = "archive"
	KindPackage   Kind = "package"
	KindService   Kind = "service"
	KindContainer Kind = "container"
	KindVM        Kind = "vm"
	KindAction    Kind = "action"
	KindDisk      Kind = "disk"
	KindUser      Kind = "user"
	KindGroup     Kind = "group"
	KindNetwork   Kind = "network"

	// Only the control plane declares KindPoolMember and KindFormerMember.
	KindPoolMember   Kind = "pool_member"
	KindFormerMember Kind = "former_member"
)

// Kinds lists every resource kind.
var Kinds = []Kind{KindFile, KindDirectory, KindSymlink, KindArchive, KindPackage, KindService, KindContainer, KindVM, KindAction, KindDisk, KindUser, KindGroup, KindNetwork, KindPoolMember, KindFormerMember}

// IsWorkload reports whether k is a service, a container or a virtual machine.
func (k Kind) IsWorkload() bool { return k == KindService || k == KindContainer || k == KindVM }

// IsAccount reports whether k is a user or a group.
func (k Kind) IsAccount() bool { return k == KindUser || k == KindGroup }

// A Ref identifies a resource on a machine, such as "file:/etc/motd" or
// "package:chrony".
type Ref string

// NewRef returns the Ref for a kind and a path or name.
func NewRef(k Kind, key string) Ref { return Ref(string(k) + ":" + key) }

// ParseRef converts user input to a Ref. A bare absolute path means a file.
func ParseRef(text string) Ref {
	if strings.HasPrefix(text, "/") {
		return NewRef(KindFile, text)
	}
	return Ref(text)
}

// Kind returns the part before the colon.
func (r Ref) Kind() Kind {
	k, _, _ := strings.Cut(string(r), ":")
	return Kind(k)
}

// Key returns the path or name after the colon.
func (r Ref) Key() string {
	_, key, _ := strings.Cut(string(r), ":")
	return key
}

// A Declaration is the desired state of one machine.
type Declaration struct {
	// Generation increases with each declaration of a node. It is zero in a local file.
	Generation int64 `json:"generation,omitempty"`
	// Confirm is a duration such as "2m". If the agent cannot reach the control plane
	// within it after the apply, the agent reverts the changes.
	Confirm string `json:"confirm,omitempty"`
	// Parts says which placement each resource belongs to, and Revocations which access a version
	// took away before it was rolled back. Only the control plane sets them.
	Parts       []Part       `json:"parts,omitempty"`
	Revocations []Revocation `json:"revocations,omitempty"`
	// Values are template variables, in addition to the node's facts.
	Values    map[string]string `json:"values,omitempty"`
	Resources []Resource        `json:"resources"`
	// Checks are the health checks of the node's placements.
	Checks []Check `json:"checks,omitempty"`
	// Workloads lists the services and containers of each placement that runs any.
	Workloads []Workload `json:"workloads,omitempty"`
	// ClockChecks lists the placements that are healthy only while the node's clock is
	// synchronized.
	ClockChecks []string `json:"clock_checks,omitempty"`
	// Exclusive lists the placements whose workloads start after a boot only once the control
	// plane has accepted the node's credential.
	Exclusive []string `json:"exclusive,omitempty"`
	// Commands has an entry for each placement whose module has commands. Only the planner sets
	// it.
	Commands []PlacementCommands `json:"commands,omitempty"`
	// MayStart lists those of Exclusive that an apply may start. The agent fills it in; it is
	// neither sent nor saved.
	MayStart []string `json:"-"`
	// SecretVersions selects, for each secret file, the versions of the secrets that its
	// template uses; the default is the newest. Only the control plane sets and reads it.
	SecretVersions map[Ref]map[string]int64 `json:"secret_versions,omitempty"`
}

// A Resource has exactly one kind field set, plus options that apply to all kinds.
type Resource struct {
	File      *File      `json:"file,omitempty"`
	Directory *Directory `json:"directory,omitempty"`
	Symlink   *Symlink   `json:"symlink,omitempty"`
	Archive   *Archive   `json:"archive,omitempty"`
	Package   *Package   `json:"package,omitempty"`
	Service   *Service   `json:"service,omitempty"`
	Container *Container `json:"container,omitempty"`
	VM        *VM        `json:"vm,omitempty"`
	Action    *Action    `json:"action,omitempty"`
	Disk      *DataDisk  `json:"disk,omitempty"`
	User      *User      `json:"user,omitempty"`
	Group     *Group     `json:"group,omitempty"`
	Network   *Network   `json:"network,omitempty"`

	PoolMember   *PoolMember   `json:"pool_member,omitempty"`
	FormerMember *FormerMember `json:"former_member,omitempty"`

	// Absent declares that the resource must not exist. Deleting one that the agent did
	// not create is a conflict like any other change, and needs Adopt and Resolve.
	Absent bool `json:"absent,omitempty"`
	// Adopt takes ownership of an existing resource. Without it, an existing file,
	// directory, running service or container is left unchanged.
	Adopt bool `json:"adopt,omitempty"`
	// Resolve settles a conflict between an adopted resource and its declaration. Until
	// it is set, the machine's version stays.
	Resolve Resolution `json:"resolve,omitempty"`
	// After lists earlier resources that must succeed before this one is applied. A
	// path implicitly depends on its declared parent directories.
	After []Ref `json:"after,omitempty"`

	// Stopped declares that a workload must not run, and must not start by itself. Exclusive
	// marks a workload that another node may take over: once it is no longer declared, it is
	// stopped even if it was adopted. Only the control plane sets them.
	Stopped   bool `json:"stopped,omitempty"`
	Exclusive bool `json:"exclusive,omitempty"`

	// Unknown is set in place of a kind if this version cannot decode the resource.
	Unknown *UnknownResource `json:"-"`
}

// A Resolution is an operator's decision on an adopted resource that differs from its
// declaration.
type Resolution string

const (
	ResolveTake Resolution = "take" // overwrite the machine's version
	ResolveKeep Resolution = "keep" // keep the machine's version, unmanaged
)

// Kind returns the resource's kind, or "" if none is set. An unknown resource may
// return a kind that is not in Kinds.
func (r *Resource) Kind() Kind {
	switch {
	case r.File != nil:
		return KindFile
	case r.Directory != nil:
		return KindDirectory
	case r.Symlink != nil:
		return KindSymlink
	case r.Archive != nil:
		return KindArchive
	case r.Package != nil:
		return KindPackage
	case r.Service != nil:
		return KindService
	case r.Container != nil:
		return KindContainer
	case r.VM != nil:
		return KindVM
	case r.Action != nil:
		return KindAction
	case r.Disk != nil:
		return KindDisk
	case r.User != nil:
		return KindUser
	case r.Group != nil:
		return KindGroup
	case r.Network != nil:
		return KindNetwork
	case r.PoolMember != nil:
		return KindPoolMember
	case r.FormerMember != nil:
		return KindFormerMember
	case r.Unknown != nil:
		return r.Unknown.Ref.Kind()
	}
	return ""
}

// Ref returns the identifier of the resource.
func (r *Resource) Ref() Ref { return NewRef(r.Kind(), r.key()) }

// key returns the resource's path or name.
func (r *Resource) key() string {
	switch {
	case r.File != nil:
		return r.File.Path
	case r.Directory != nil:
		return r.Directory.Path
	case r.Symlink != nil:
		return r.Symlink.Path
	case r.Archive != nil:
		return r.Archive.Path
	case r.Package != nil:
		return r.Package.Name
	case r.Service != nil:
		return r.Service.Name
	case r.Container != nil:
		return r.Container.Name
	case r.VM != nil:
		return r.VM.Name
	case r.Action != nil:
		return r.Action.Name
	case r.Disk != nil:
		return r.Disk.Path
	case r.User != nil:
		return r.User.Name
	case r.Group != nil:
		return r.Group.Name
	case r.Network != nil:
		return NetworkRef.Key()
	case r.PoolMember != nil:
		return r.PoolMember.Identity
	case r.FormerMember != nil:
		return r.FormerMember.Identity
	case r.Unknown != nil:
		return r.Unknown.Ref.Key()
	}
	return ""
}

// RestartOn returns the resources whose change restarts r.
func (r *Resource) RestartOn() []Ref {
	switch {
	case r.Service != nil:
		return r.Service.RestartOn
	case r.Container != nil:
		return r.Container.RestartOn
	case r.VM != nil:
		return r.VM.RestartOn
	}
	return nil
}

// ReloadOn returns the resources whose change reloads r.
func (r *Resource) ReloadOn() []Ref {
	if r.Service == nil {
		return nil
	}
	return r.Service.ReloadOn
}

// Triggers returns the resources whose change restarts or reloads r.
func (r *Resource) Triggers() []Ref { return slices.Concat(r.RestartOn(), r.ReloadOn()) }

// IsWorkload reports whether r is a service, a container or a virtual machine.
func (r *Resource) IsWorkload() bool { return r.Kind().IsWorkload() }

// IsStorage reports whether r describes a data disk or pool membership. The agent owns
// such a resource even if it already matches, and a disk that comes and goes is not
// drift.
func (r *Resource) IsStorage() bool {
	return r.Disk != nil || r.IsPoolMembership()
}

// IsPoolMembership reports whether r describes membership in the node's pool.
func (r *Resource) IsPoolMembership() bool { return r.PoolMember != nil || r.FormerMember != nil }

// IsSecret reports whether r is a secret file.
func (r *Resource) IsSecret() bool { return r.File != nil && r.File.Secret }

// Find returns the resource with the given Ref, or nil.
func (d *Declaration) Find(ref Ref) *Resource {
	i := slices.IndexFunc(d.Resources, func(r Resource) bool { return r.Ref() == ref })
	if i < 0 {
		return nil
	}
	return &d.Resources[i]
}

// LocalOnly returns the resources that only a setup bundle or a local file may contain:
// actions, and files with a source.
func (d *Declaration) LocalOnly() []Ref {
	var all []Ref
	for i := range d.Resources {
		if r := &d.Resources[i]; r.Kind() == KindAction || r.File != nil && r.File.Source != "" {
			all = append(all, r.Ref())
		}
	}
	return all
}

// CheckRemote returns an error if d contains a resource that the control plane may not
// deliver.
func (d *Declaration) CheckRemote() error {
	if local := d.LocalOnly(); len(local) > 0 {
		return fmt.Errorf("%s cannot be declared remotely: actions and files with a source are allowed only in a bundle or with muster-host apply", local[0])
	}
	return nil
}

// ConfirmTimeout returns Confirm as a duration, or zero if it is not set.
func (d *Declaration) ConfirmTimeout() time.Duration {
	t, _ := time.ParseDuration(d.Confirm) // validated when parsed
	return t
}

func (r Ref) validate() error {
	if !slices.Contains(Kinds, r.Kind()) || r.Key() == "" {
		return fmt.Errorf("invalid resource reference %q; use KIND:NAME, such as file:/etc/motd", string(r))
	}
	return nil
}
