package api

import "slices"

// Role is what an operator may do.
type Role string

const (
	Admin  Role = "admin"
	Viewer Role = "viewer"
)

// GrantableScopes are the scopes that a person can give: agent keys are made by
// approvals alone.
func GrantableScopes() []Scope {
	return slices.DeleteFunc(slices.Clone(Scopes), func(s Scope) bool { return s == ScopeAgent })
}

// Roles lists every role.
var Roles = []Role{Admin, Viewer}

// Scope is what an API key may do.
type Scope string

const (
	ScopeFull      Scope = "full"
	ScopeReadOnly  Scope = "read_only"
	ScopeAuditOnly Scope = "audit_only"
	ScopeAgent     Scope = "agent"
	ScopeBooter    Scope = "booter"
	ScopeURenroll  Scope = "ur_enroll"
)

// Scopes lists every scope.
var Scopes = []Scope{ScopeFull, ScopeReadOnly, ScopeAuditOnly, ScopeAgent, ScopeBooter, ScopeURenroll}

// A Caller is who asks: an operator in person (Operator and Role), a key
// (KeyID and Scope), a node (NodeID, with the agent key that its certificate
// was signed for), or nobody known.
type Caller struct {
	Operator string
	Role     Role
	KeyID    string
	Scope    Scope
	// ServerUUID is the machine that an agent key is bound to.
	ServerUUID string
	// NodeID is set for who comes with a node's certificate. Lapsed says that its
	// time is over: it is good for a new one, and for nothing else.
	NodeID  string
	Expired bool
	Source  string // network address, for limits and audit
}

// IsMachine tells a machine or a booter from who acts for people.
func (c Caller) IsMachine() bool {
	return c.NodeID != "" || c.Scope == ScopeAgent || c.Scope == ScopeBooter || c.Scope == ScopeURenroll
}

// String is how the audit names a caller.
func (c Caller) String() string {
	switch {
	case c == SystemCaller:
		return "system"
	case c.Operator != "":
		return "operator:" + c.Operator
	case c.NodeID != "":
		return "node:" + c.NodeID
	case c.KeyID != "":
		return "key:" + c.KeyID
	}
	return "anonymous"
}

// SystemCaller is the caller of what happens by itself.
var SystemCaller = Caller{KeyID: "system"}

// An Action is something that is allowed or not, depending on the caller.
type Action string

const (
	ActHealth              Action = "health"
	ActLogin               Action = "login"
	ActRegister            Action = "agent_register"
	ActRefresh             Action = "agent_refresh"
	ActHeartbeat           Action = "agent_heartbeat"
	ActRegistrationRead    Action = "registration_read"
	ActRegistrationApprove Action = "registration_approve"
	ActRegistrationChange  Action = "registration_change" // disable, factory reset, delete
	ActSetupPlan           Action = "setup_plan"
	ActSetupApprove        Action = "setup_approve"
	ActBootRead            Action = "boot_read"
	ActBootChange          Action = "boot_change"
	ActPolicyRead          Action = "policy_read"
	ActPolicyChange        Action = "policy_change"
	ActMachineRead         Action = "machine_read"
	ActMachineChange       Action = "machine_change" // who is who, and what is no evidence
	ActNodeRead            Action = "node_read"
	ActNodeChange          Action = "node_change" // policy of nodes and disks
	ActExpunge             Action = "expunge"     // and readmit
	ActRootPassword        Action = "root_password"
	ActTicketIssue         Action = "ticket_issue"
	ActEnrollmentRead      Action = "enrollment_read" // windows and enrolment tokens
	ActEnrollmentChange    Action = "enrollment_change"
	ActImageRead           Action = "image_read"
	ActImageChange         Action = "image_change"
	ActKeyRead             Action = "key_read"
	ActKeyManage           Action = "key_manage"
	ActOperatorManage      Action = "operator_manage"
	ActAuditRead           Action = "audit_read"
	ActBooterFeed          Action = "booter_feed" // feed, sightings, status, images
	ActBooterInstall       Action = "booter_install"
	ActBooterRemove        Action = "booter_remove"
	ActAnnounce            Action = "announce"
	ActPasswordChange      Action = "password_change" // one's own
	ActDeclare             Action = "declare"         // what a node is told to be
	ActClaim               Action = "claim"           // to make, renew and release a claim of one's own
	ActClaimBreak          Action = "claim_break"     // another's
	ActProviderManage      Action = "provider_manage"
	ActPlanRead            Action = "plan_read"   // modules, blueprints, placements
	ActPlanChange          Action = "plan_change" // modules, the target, whether there is planning
	ActLink                Action = "link"        // a node's own
	ActLinkCertificate     Action = "link_certificate"
)

// accessTable is the whole table: who may do what. A person in the role, a key of
// the scope, or a node by its certificate, which has lapsed or has not;
// "anonymous" means anybody.
var accessTable = map[Action]struct {
	anonymous    bool
	roles        []Role
	scopes       []Scope
	node, lapsed bool
}{
	ActHealth:              {anonymous: true},
	ActLogin:               {anonymous: true},
	ActRegister:            {anonymous: true},
	ActRefresh:             {scopes: []Scope{ScopeAgent}},
	ActHeartbeat:           {scopes: []Scope{ScopeAgent}},
	ActRegistrationRead:    {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActRegistrationApprove: {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActRegistrationChange:  {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActSetupPlan:           {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActSetupApprove:        {roles: []Role{Admin}},
	ActBootRead:            {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActBootChange:          {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActPolicyRead:          {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActPolicyChange:        {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActMachineRead:         {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActMachineChange:       {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActNodeRead:            {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActNodeChange:          {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActExpunge:             {roles: []Role{Admin}},
	ActRootPassword:        {roles: []Role{Admin}},
	ActTicketIssue:         {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActEnrollmentRead:      {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActEnrollmentChange:    {roles: []Role{Admin}},
	ActImageRead:           {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActImageChange:         {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActKeyRead:             {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActKeyManage:           {roles: []Role{Admin}},
	ActOperatorManage:      {roles: []Role{Admin}},
	ActAuditRead:           {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeAuditOnly}},
	ActBooterFeed:          {scopes: []Scope{ScopeBooter}},
	ActBooterInstall:       {scopes: []Scope{ScopeBooter}},
	ActBooterRemove:        {roles: []Role{Admin}},
	ActAnnounce:            {scopes: []Scope{ScopeURenroll}},
	ActPasswordChange:      {roles: []Role{Admin, Viewer}},
	ActDeclare:             {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActClaim:               {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActClaimBreak:          {roles: []Role{Admin}},
	ActProviderManage:      {roles: []Role{Admin}},
	ActPlanRead:            {roles: []Role{Admin, Viewer}, scopes: []Scope{ScopeFull, ScopeReadOnly}},
	ActPlanChange:          {roles: []Role{Admin}, scopes: []Scope{ScopeFull}},
	ActLink:                {node: true},
	ActLinkCertificate:     {scopes: []Scope{ScopeAgent}, node: true, lapsed: true},
}

// May tells whether c may do a. An action that is not in the table is denied
// to everybody.
func (c Caller) May(a Action) bool {
	row := accessTable[a]
	if row.anonymous {
		return true
	}
	if c.Operator != "" {
		for _, r := range row.roles {
			if r == c.Role {
				return true
			}
		}
		return false
	}
	if c.NodeID != "" {
		return row.node && (row.lapsed || !c.Expired)
	}
	for _, s := range row.scopes {
		if c.KeyID != "" && s == c.Scope && (row.lapsed || !c.Expired) {
			return true
		}
	}
	return false
}

// Actions lists the table's actions, for those who document or test it.
func Actions() []Action {
	as := make([]Action, 0, len(accessTable))
	for a := range accessTable {
		as = append(as, a)
	}
	return as
}
