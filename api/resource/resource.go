// Package resource defines declarations: ordered lists of the files, packages,
// services, containers and disks that a machine should have. It parses and validates
// them, compares desired and actual state, and defines the reports that the agent
// sends.
//
// Each kind of resource has its own file, in which it implements the interface in kind.go.
//
// The package does no I/O. Package agent orders the steps of an apply, and package
// driver performs them.
package resource

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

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
	// within that time after the apply, the agent reverts the changes.
	Confirm string `json:"confirm,omitempty"`
	// Parts says which placement each resource belongs to. Revocations lists access, such as accounts
	// and keys, that a version of a module removed before that version was rolled back. The rollback
	// must not grant the access again. Only the control plane sets these fields.
	Parts       []Part       `json:"parts,omitempty"`
	Revocations []Revocation `json:"revocations,omitempty"`
	// DependsOn has, for each of the node's modules, the modules that it names in "after". Only the
	// control plane sets it. It is not a field of Part, because an agent of 0.1.0 would reject that.
	DependsOn map[string][]string `json:"depends_on,omitempty"`
	// AccessVersions has an entry, by placement ID, for each part whose access is newer than its module version.
	// Only the control plane sets it. It is not a field of Part, for the same reason.
	AccessVersions map[string]AccessVersion `json:"access_versions,omitempty"`
	// Stateful lists the placements whose modules hold data, which their resources need not show. Only the
	// control plane sets it.
	Stateful []string `json:"stateful,omitempty"`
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
	// Exclusive lists the placements that may have been replaced while the node was down. After a
	// boot, their workloads start only once the control plane has accepted the node's credential.
	Exclusive []string `json:"exclusive,omitempty"`
	// Unasked lists the placements in Exclusive that the agent starts even if the control plane does
	// not answer. Only a machine that knows that it was expunged leaves them stopped.
	Unasked []string `json:"unasked,omitempty"`
	// Commands has an entry for each placement whose module has commands. Only the planner sets
	// it.
	Commands []PlacementCommands `json:"commands,omitempty"`
	// MayStart lists those placements from Exclusive that an apply may start. The agent fills this field
	// in, and it is neither sent nor saved.
	MayStart []string `json:"-"`
	// GiveUp lists the resources that an operator has told the agent to stop trying to remove or
	// stop. The agent fills this field in, and it is neither sent nor saved.
	GiveUp []Ref `json:"-"`
	// NetworkOnTrial means that the declaration changes the network, and that the agent reverts the change if
	// it fails. The agent fills this field in, and it is neither sent nor saved.
	NetworkOnTrial bool `json:"-"`
	// IsPatching means that package updates are being installed, so that an apply only stops workloads
	// and revokes access. The agent fills this field in, and it is neither sent nor saved.
	IsPatching bool `json:"-"`
	// Revoked lists the access that this and earlier declarations have taken away. The agent fills this
	// field in, and it is neither sent nor saved.
	Revoked []Revocation `json:"-"`
	// Pause is set while the node's configuration is paused. The agent fills this field in, and it is
	// neither sent nor saved.
	Pause *Pause `json:"-"`
	// SecretVersions says which version of each secret a secret file's template uses. The keys are the
	// file's Ref and then the secret's name. The default is the newest version. Only the control
	// plane sets and reads this field.
	SecretVersions map[Ref]map[string]int64 `json:"secret_versions,omitempty"`
}

// A Pause tells an apply to leave the machine as it is, and holds what it needs to know for the exceptions.
type Pause struct {
	// AfterBoot is set if this is the first apply since the machine rebooted.
	AfterBoot bool
	// Departed lists the undeclared resources whose placement has left the node, or is leaving it.
	Departed []Ref
	// NewKeys has, for each user who has lost an SSH key, the declared keys that have yet to be applied.
	NewKeys map[string][]string
}

// A Resource has exactly one kind field set, plus options that apply to all kinds.
type Resource struct {
	File      *File      `json:"file,omitempty"`
	Directory *Directory `json:"directory,omitempty"`
	Symlink   *Symlink   `json:"symlink,omitempty"`
	Archive   *Archive   `json:"archive,omitempty"`
	Package   *Package   `json:"package,omitempty"`
	User      *User      `json:"user,omitempty"`
	Group     *Group     `json:"group,omitempty"`
	Service   *Service   `json:"service,omitempty"`
	Container *Container `json:"container,omitempty"`
	VM        *VM        `json:"vm,omitempty"`
	Network   *Network   `json:"network,omitempty"`
	Action    *Action    `json:"action,omitempty"`
	Disk      *DataDisk  `json:"disk,omitempty"`

	PoolMember   *PoolMember   `json:"pool_member,omitempty"`
	FormerMember *FormerMember `json:"former_member,omitempty"`

	// Absent declares that the resource must not exist. Deleting a resource that the agent did
	// not create is a conflict like any other change, and needs Adopt and Resolve.
	Absent bool `json:"absent,omitempty"`
	// Adopt takes ownership of an existing resource. Without it, an existing file,
	// directory, running service or container is left unchanged.
	Adopt bool `json:"adopt,omitempty"`
	// Resolve settles a conflict between an adopted resource and its declaration. Until
	// Resolve is set, the machine's version stays.
	Resolve Resolution `json:"resolve,omitempty"`
	// After lists resources that must succeed before this one is applied. Graph adds the
	// dependencies that need not be written.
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
	// ResolveForget tells the agent to stop trying to remove or stop a resource. It is valid only as an
	// operator's command, not in a declaration.
	ResolveForget Resolution = "forget"
)

// spec returns the kind field that is set, or else Unknown, which may be nil.
func (r *Resource) spec() spec {
	switch {
	case r.File != nil:
		return r.File
	case r.Directory != nil:
		return r.Directory
	case r.Symlink != nil:
		return r.Symlink
	case r.Archive != nil:
		return r.Archive
	case r.Package != nil:
		return r.Package
	case r.User != nil:
		return r.User
	case r.Group != nil:
		return r.Group
	case r.Service != nil:
		return r.Service
	case r.Container != nil:
		return r.Container
	case r.VM != nil:
		return r.VM
	case r.Network != nil:
		return r.Network
	case r.Action != nil:
		return r.Action
	case r.Disk != nil:
		return r.Disk
	case r.PoolMember != nil:
		return r.PoolMember
	case r.FormerMember != nil:
		return r.FormerMember
	}
	return r.Unknown
}

// RemovalOrder lists every kind in the order in which the agent removes what is no longer
// declared, wherever no dependency says otherwise. Workloads go first, whatever their kind.
var RemovalOrder = []Kind{
	KindVM, KindContainer, KindService, KindFile, KindSymlink, KindArchive, KindDirectory, KindUser, KindGroup,
	KindDisk, KindPoolMember, KindFormerMember, KindNetwork, KindPackage, KindAction,
}

// Kind returns the resource's kind, or "" if none is set. An unknown resource may
// return a kind that is not in Kinds.
func (r *Resource) Kind() Kind { return r.spec().traits().kind }

// Ref returns the identifier of the resource.
func (r *Resource) Ref() Ref { return NewRef(r.Kind(), r.spec().key()) }

// Path returns the path of a file, directory, link, archive or disk mount, and "" for other kinds.
func (r *Resource) Path() string {
	if r.Kind().traits().keyField != "path" {
		return ""
	}
	return r.spec().key()
}

// DesiredState returns the desired state of r. names supplies the variables for a file's
// template.
func (r *Resource) DesiredState(names map[string]string) (State, error) {
	if r.Absent {
		return State{FieldType: TypeAbsent}, nil
	}
	return r.spec().desiredState(names)
}

// Clone returns a deep copy of r.
func (r Resource) Clone() Resource {
	r.After = slices.Clone(r.After)
	r.spec().cloneInto(&r)
	return r
}

// EachText lets visit modify each field in which a module may use variables. field is its name
// in JSON, without its parents. The changes are made in place, so clone a shared resource first.
func (r *Resource) EachText(visit func(field string, text *string)) {
	r.spec().eachText(visit)
	visitEach(visit, "after", r.After)
}

// Stores returns the places where r keeps data.
func (r *Resource) Stores() []Store { return r.spec().stores() }

// RestartOn returns the restart_on of r. Graph.RestartOn adds what is implied.
func (r *Resource) RestartOn() (refs []Ref) {
	if w, ok := r.spec().(restartable); ok {
		refs, _ = w.triggers()
	}
	return refs
}

// ReloadOn returns the resources whose change reloads r.
func (r *Resource) ReloadOn() (refs []Ref) {
	if w, ok := r.spec().(restartable); ok {
		_, refs = w.triggers()
	}
	return refs
}

// Triggers returns the restart_on and reload_on of r. Graph.Triggers adds what is implied.
func (r *Resource) Triggers() []Ref { return slices.Concat(r.RestartOn(), r.ReloadOn()) }

// IsWorkload reports whether r is a service, a container or a virtual machine.
func (r *Resource) IsWorkload() bool { return r.Kind().IsWorkload() }

// IsStorage reports whether r describes a data disk or pool membership. The agent takes ownership of
// these resources even if the machine already matches them. It does not count a disk that disappears
// or reappears as drift, that is, as a change made behind its back.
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
// actions, and files whose content comes from a local path (File.Source).
func (d *Declaration) LocalOnly() []Ref {
	var all []Ref
	for i := range d.Resources {
		if r := &d.Resources[i]; r.isLocalOnly() {
			all = append(all, r.Ref())
		}
	}
	return all
}

// CheckRemote returns an error if d contains a resource that the control plane may not
// deliver.
func (d *Declaration) CheckRemote() error {
	if errs := d.checkRemote(); len(errs) > 0 {
		return errs[0]
	}
	return nil
}

func (d *Declaration) checkRemote() (errs []FieldError) {
	const rule = "actions and files with a source are allowed only in a bundle or with muster-host apply"
	for i := range d.Resources {
		if r := &d.Resources[i]; r.isLocalOnly() {
			errs = append(errs, FieldError{Field: resourcePath(i), Message: fmt.Sprintf("%s cannot be declared remotely: %s", r.Ref(), rule)})
		}
	}
	return errs
}

func (r *Resource) isLocalOnly() bool {
	return r.Kind() == KindAction || (r.File != nil && r.File.Source != "")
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
