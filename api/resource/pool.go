package resource

// The kinds of a PoolMember and a FormerMember. Only the control plane declares them.
const (
	KindPoolMember   Kind = "pool_member"
	KindFormerMember Kind = "former_member"
)

const whyMembersAreNotAdopted = "pool members cannot be adopted; the agent already manages them"

// A PoolMember is a disk that replaces another disk in the machine's storage pool. The agent adds the
// new disk only if it is blank, and leaves it in the pool when the resource is no longer declared.
type PoolMember struct {
	Identity string `json:"identity"`   // of the new disk, in the form of DataDisk.Identity
	Replaces string `json:"instead_of"` // the identity of the old disk
}

func (*PoolMember) traits() traits {
	return traits{
		kind: KindPoolMember, class: classPoolMembership, keyField: "identity",
		whyNotAdopted: whyMembersAreNotAdopted,
	}
}

func (m *PoolMember) key() string           { return m.Identity }
func (m *PoolMember) cloneInto(r *Resource) { r.PoolMember = new(*m) }
func (*PoolMember) eachText(visitFunc)      {}
func (*PoolMember) eachSecret(visitFunc)    {}
func (*PoolMember) stores() []Store         { return nil }

func (m *PoolMember) validate(_ scope, report reportFunc) {
	checkIdentity(m.Identity, "identity", report)
	checkIdentity(m.Replaces, "instead_of", report)
}

func (*PoolMember) desiredState(map[string]string) (State, error) {
	return State{FieldType: string(KindPoolMember)}, nil
}

// A FormerMember is a disk to remove from the machine's storage pool. The agent removes the disk only
// if all data stays readable, and does not erase the disk. When the resource is no longer declared,
// the disk rejoins the pool if its former place in the pool still exists.
type FormerMember struct {
	Identity string `json:"identity"` // in the form of DataDisk.Identity
	// UnlessReplaced is the identity of an old disk that the disk named by Identity was added to
	// replace. If the replacement has already completed, the agent does not remove the new disk.
	UnlessReplaced string `json:"unless_instead_of,omitempty"`
}

func (*FormerMember) traits() traits {
	return traits{
		kind: KindFormerMember, class: classPoolMembership, keyField: "identity",
		removal:       removals{created: RemovalRejoin, adopted: RemovalRejoin, found: RemovalRejoin},
		whyNotAdopted: whyMembersAreNotAdopted,
	}
}

func (m *FormerMember) key() string           { return m.Identity }
func (m *FormerMember) cloneInto(r *Resource) { r.FormerMember = new(*m) }
func (*FormerMember) eachText(visitFunc)      {}
func (*FormerMember) eachSecret(visitFunc)    {}
func (*FormerMember) stores() []Store         { return nil }

func (m *FormerMember) validate(_ scope, report reportFunc) {
	checkIdentity(m.Identity, "identity", report)
	if m.UnlessReplaced != "" {
		checkIdentity(m.UnlessReplaced, "unless_instead_of", report)
	}
}

func (*FormerMember) desiredState(map[string]string) (State, error) {
	return State{FieldType: string(KindFormerMember)}, nil
}
