package recovery

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/grants"
	"muster.internal/internal/control/keys"
	"muster.internal/internal/control/netboot"
	"muster.internal/internal/control/planning"
	"muster.internal/internal/control/registration"
	"muster.internal/internal/control/selfhost"
	"muster.internal/internal/control/store"
	"muster.internal/internal/control/webhooks"
	"muster.internal/internal/domain/blueprint"
	"muster.internal/internal/domain/lifecycle"
)

var (
	revokeUnusedTokensQuery = db.Define("recovery/revoke-tokens", `
UPDATE enrollment_tokens SET revoked_at = $1, revoked_by = $2 WHERE used_at IS NULL AND revoked_at IS NULL AND expires_at > $1`)
	// endDeadlinesQueries move deadlines to the present. The task that expires overdue state does the rest.
	endDeadlinesQueries = []*db.Query{
		db.Define("recovery/close-windows", `UPDATE windows SET closes_at = $1 WHERE ended = '' AND closes_at > $1`),
		db.Define("recovery/end-codes", `UPDATE registrations SET code_expires = $1 WHERE code_expires > $1`),
		db.Define("recovery/end-rescues", `UPDATE boot_records SET rescue_until = $1 WHERE rescue_until > $1`),
	}
	// A poll token fetches the key of an approved machine. Without approved_at, that key is overdue.
	dropPollTokensQuery = db.Define("recovery/drop-poll-tokens", `
UPDATE registrations SET poll_hash = NULL, approved_at = NULL WHERE state = 'approved' AND credential = 'undelivered'`)
	dropJoinKeysQuery    = db.Define("recovery/drop-join-keys", `DELETE FROM api_keys WHERE scope <> 'agent' AND scope = 'join'`)
	dropSSOSessionsQuery = db.Define("recovery/drop-sso-sessions", `
DELETE FROM tokens WHERE operator IN (SELECT name FROM operators WHERE issuer <> '')`)
	unstartedSetupsQuery = db.Define("recovery/unstarted-setups", `SELECT server_uuid FROM registrations WHERE state = 'setting_up' AND bundle <> 'taken' ORDER BY server_uuid`)

	dropKeyQuery        = db.Define("recovery/drop-key", `DELETE FROM api_keys WHERE id = $1 AND server_uuid = ''`)
	machineOfKeyQuery   = db.Define("recovery/machine-of-key", `SELECT server_uuid FROM api_keys WHERE id = $1 AND server_uuid <> ''`)
	dropSessionQuery    = db.Define("recovery/drop-session", `DELETE FROM tokens WHERE id = $1`)
	dropSessionsQuery   = db.Define("recovery/drop-sessions", `DELETE FROM tokens WHERE operator = $1`)
	lockOperatorQuery   = db.Define("recovery/lock-operator", `UPDATE operators SET password_hash = '!' WHERE name = $1 AND issuer = ''`)
	operatorAccessQuery = db.Define("recovery/operator-access", `SELECT role, selector FROM operators WHERE name = $1`)
	demoteOperatorQuery = db.Define("recovery/demote-operator", `UPDATE operators SET role = $2, selector = $3 WHERE name = $1`)
)

// withdrawSingleUse withdraws the permissions that work once or for a short time, because the database no
// longer knows whether they were used or ended: the tokens of machines and booters, enrollment windows,
// approval codes, rescue mode, power actions, and approvals to wipe disks.
func withdrawSingleUse(t *store.Tx) error {
	if _, err := t.Exec(revokeUnusedTokensQuery, t.Now, t.Caller.String()); err != nil {
		return err
	}
	for _, q := range endDeadlinesQueries {
		if _, err := t.Exec(q, t.Now); err != nil {
			return err
		}
	}
	for _, q := range []*db.Query{dropPollTokensQuery, dropJoinKeysQuery} {
		if _, err := t.Exec(q); err != nil {
			return err
		}
	}
	if err := t.WithdrawErasures("the database went back in time, and may have lost what became of this erasure"); err != nil {
		return err
	}
	if err := t.WithdrawBurnIns("the database went back in time, and may have lost its result"); err != nil {
		return err
	}
	if err := withdrawPower(t); err != nil {
		return err
	}
	machines, err := db.Select[string](t, unstartedSetupsQuery)
	if err != nil {
		return err
	}
	for _, uuid := range machines {
		const reason = "the database went back in time, so the setup may have run since; check the machine's disks before you approve again"
		if err := transition(t, uuid, lifecycle.CancelSetup, reason); err != nil {
			return err
		}
	}
	return nil
}

func transition(t *store.Tx, uuid string, e api.Event, reason string) error {
	m, err := t.LoadMachine(uuid)
	if err != nil {
		return err
	}
	return t.EndWithReason(m, e, lifecycle.Facts{}, reason)
}

// withdrawn is the repeater of what withdrawSingleUse has already withdrawn.
func withdrawn(lostChange) (outcome, error) {
	return repeated(true, "unused enrollment tokens are revoked, and enrollment windows are closed"), nil
}

func removeBooterNetworks(c lostChange) (outcome, error) {
	d := detailOf[struct{ Was, Networks []string }](c)
	removed := missing(d.Was, d.Networks)
	if len(removed) == 0 {
		return outcome{}, nil
	}
	b, err := store.FindBooter(c, c.name)
	if err != nil {
		return outcome{}, err
	}
	if b == nil {
		return repeated(false, ""), nil
	}
	left := missing(b.Networks, removed)
	return repeated(len(left) < len(b.Networks), "only its removal of networks"), registration.PutBooterNetworks(c.Tx, b, left)
}

func revokeKey(c lostChange) (outcome, error) {
	b, err := store.FindBooterOfKey(c, c.name)
	if err != nil {
		return outcome{}, err
	}
	if b != nil {
		return repeated(true, "the key is revoked, which removes booter "+b.Name), registration.EndBooter(c.Tx, b)
	}
	n, err := c.Exec(dropKeyQuery, c.name)
	return repeated(n > 0, "the key is revoked"), err
}

func endSession(c lostChange) (outcome, error) {
	n, err := c.Exec(dropSessionQuery, detailOf[struct{ Token string }](c).Token)
	return repeated(n > 0, "the session has ended"), err
}

// restrictOperator locks a removed operator instead of deleting it, so that musterd
// reset-password still has an account to work on if the database lost the only other admin.
func restrictOperator(c lostChange) (o outcome, err error) {
	d := detailOf[struct {
		Password bool
		To       api.Role
		Selector string
	}](c)
	isUnsure := false
	if d.To != "" && d.To != api.Admin {
		if o, isUnsure, err = demoteOperator(c, d.To, d.Selector); err != nil {
			return o, err
		}
	}
	if c.entry.Action == "change_operator" && !d.Password && !isUnsure {
		return o, nil
	}
	locked, err := c.Exec(lockOperatorQuery, c.name)
	if err != nil {
		return o, err
	}
	ended, err := c.Exec(dropSessionsQuery, c.name)
	if isUnsure && locked > 0 { // with single sign-on, the next login sets the selector
		return notRepeated("the operator has another selector, and is locked; set the selector and a password "+
			"with muster auth operator set %s", c.name), err
	}
	return repeated(locked+ended > 0, "the operator's password and sessions are invalid"), err
}

// demoteOperator gives an operator the lower of two roles, and the selector of the lost change if they have
// none. It does not replace a selector: that would give them other nodes, which a later change may have taken
// away again. isUnsure reports that the two selectors differ.
func demoteOperator(c lostChange, role api.Role, selector string) (_ outcome, isUnsure bool, _ error) {
	var has api.Operator
	if found, err := c.Get(operatorAccessQuery, []any{c.name}, &has.Role, &has.Selector); err != nil || !found {
		return repeated(false, ""), false, err
	}
	if role.Includes(has.Role) {
		role = has.Role
	}
	note, kept := "the operator is a "+string(role), cmp.Or(has.Selector, selector)
	if kept != "" {
		note += ", limited to " + kept
	}
	_, err := c.Exec(demoteOperatorQuery, c.name, string(role), kept)
	return repeated(role != has.Role || kept != has.Selector, note), selector != "" && selector != kept, err
}

// distrustLabels keeps the labels that a lost change removed or replaced from giving a limited operator
// the node again.
func distrustLabels(c lostChange) (outcome, error) {
	if c.kind != "node" {
		return outcome{}, nil
	}
	n, err := store.FindNodeByID(c, c.name)
	if api.IsCode(err, api.CodeNotFound) {
		return outcome{}, nil
	} else if err != nil {
		return outcome{}, err
	}
	d := detailOf[struct {
		Set     map[string]string
		Removed []string
	}](c)
	var keys []string
	for _, key := range slices.Sorted(maps.Keys(n.Labels)) {
		if value, set := d.Set[key]; set && value != n.Labels[key] || slices.Contains(d.Removed, key) {
			keys = append(keys, key)
		}
	}
	if len(keys) == 0 {
		return outcome{}, nil
	}
	note := "until they are set again, these labels of the node count for no operator's selector: " + api.JoinList(keys)
	return repeated(true, note), c.MarkLabelsLost(&n, keys)
}

// disableMachine disables the machine whose agent key a change revoked, which also ends its
// certificate, its grants and its place in the overlay. A lost expunge is not repeated, because
// that cannot be undone.
func disableMachine(c lostChange) (outcome, error) {
	keyID := detailOf[struct {
		RevokedKey string `json:"revoked_key"`
	}](c).RevokedKey
	if keyID == "" {
		return outcome{}, nil
	}
	var uuid string
	if found, err := c.Get(machineOfKeyQuery, []any{keyID}, &uuid); err != nil || !found {
		return repeated(false, ""), err
	}
	m, err := c.LoadMachine(uuid)
	if err != nil {
		return outcome{}, err
	}
	e, note := lifecycle.Disable, "the machine is disabled, and its key is revoked"
	if m.StoredState == api.SettingUp {
		e, note = lifecycle.CancelSetup, "the machine's setup is canceled, and its key is revoked"
	}
	if c.entry.Action == string(lifecycle.Expunge) {
		note += "; expunge it again"
	}
	return repeated(true, note), c.EndWithReason(m, e, lifecycle.Facts{}, "its key was revoked by a change that the database lost")
}

// supersedeMachine repeats the two entries of a takeover. Counting it again also keeps the node's next
// machine from getting a serial number that modules have seen revoked.
func supersedeMachine(c lostChange) (outcome, error) {
	if c.kind != "node" {
		return disableMachine(c)
	}
	n, err := c.Exec(store.CountTakeoverQuery, c.name, c.Now)
	return repeated(n > 0, "the module certificates of the node's previous machine are revoked"), err
}

func restrictBootPolicy(c lostChange) (outcome, error) {
	d := detailOf[struct{ Was, Policy api.BootPolicy }](c)
	if len(missing(d.Was.SSHKeys, d.Policy.SSHKeys)) == 0 && (!d.Was.AutoEnroll || d.Policy.AutoEnroll) {
		return outcome{}, nil
	}
	changed, err := netboot.RestrictBootPolicy(c.Tx, d.Was, d.Policy)
	return repeated(changed, "only its removal of SSH keys or of auto_enroll"), err
}

// missing returns the elements of was that next lacks.
func missing(was, next []string) []string {
	return slices.DeleteFunc(slices.Clone(was), func(s string) bool { return slices.Contains(next, s) })
}

func clearRootPassword(c lostChange) (outcome, error) {
	changed, err := netboot.DeleteRootPassword(c.Tx, c.name)
	return repeated(changed, "the earlier root password is deleted"), err
}

func revokeAccounts(c lostChange) (outcome, error) {
	revoked := detailOf[struct{ Access []resource.Access }](c).Access
	if len(revoked) == 0 {
		return outcome{}, nil
	}
	what := revoked[0].String() + " of " + revoked[0].User
	if len(revoked) > 1 {
		what += fmt.Sprintf(" and %d more", len(revoked)-1)
	}
	if c.kind == "module" {
		version, err := planning.RevokeModuleAccess(c.Tx, c.name, revoked)
		return repeated(version > 0, fmt.Sprintf("the new version %d lacks %s", version, what)), err
	}
	changed, err := revokeOwnAccess(c.Tx, c.name, revoked)
	return repeated(changed, "the node's declaration lacks "+what), err
}

// denyMasterKey leaves the revocation of the node's database login to the control plane's loop,
// which waits until no replica runs there. This replica might.
func denyMasterKey(c lostChange) (outcome, error) {
	changed, err := selfhost.DenyKeyHolder(c.Tx, c.name)
	if !changed && c.entry.Action == selfhost.ActionMasterKeyExposed {
		return notRepeated("the node is denied, but has had the master key; run muster admin master-key rotate"), err
	}
	return repeated(changed, "the node is denied the master key"), err
}

func removeProviderRoles(c lostChange) (outcome, error) {
	d := detailOf[struct{ Was, Roles []string }](c)
	removed := missing(d.Was, d.Roles)
	if len(removed) == 0 {
		return outcome{}, nil
	}
	changed, err := grants.RemoveProviderRoles(c.Tx, c.name, removed)
	return repeated(changed, "only its removal of roles"), err
}

func removeWebhook(c lostChange) (outcome, error) {
	changed, err := webhooks.Remove(c.Tx, c.name)
	return repeated(changed, "the webhook is removed"), err
}

func retireCA(c lostChange) (outcome, error) {
	version := detailOf[struct {
		Before int64 `json:"before_version"`
	}](c).Before
	if found, err := retireAuthoritiesBefore(c.Tx, version); err != nil || !found {
		return notRepeated("the database lost the new CA, and trusts the old one; run muster admin ca rotate, then muster admin ca retire"), err
	}
	return repeated(true, "the old CA is retired"), nil
}

func replaceSecret(c lostChange) (outcome, error) {
	x, _, err := store.FindSecret(c.Tx, c.name)
	if x.Version == 0 { // there is no earlier value to return to
		return outcome{}, err
	}
	return notRepeated("the secret has its earlier value; run muster secret set %s", c.name), err
}

// exposeSecret assumes that a node which knew a lost value also knew the one that the database has.
func exposeSecret(c lostChange) (outcome, error) {
	d := detailOf[struct {
		NodeID  string `json:"node_id"`
		Version int64
	}](c)
	x, _, err := store.FindSecret(c.Tx, c.name)
	if err != nil || x.Version == 0 {
		return repeated(false, ""), err
	}
	if _, err := store.FindNodeByID(c, d.NodeID); api.IsCode(err, api.CodeNotFound) {
		return notRepeated("the database lost the expunged node that knows the secret; run muster secret set %s", c.name), nil
	} else if err != nil {
		return outcome{}, err
	}
	err = c.ExposeSecret(d.NodeID, resource.SecretVersion{Name: c.name, Version: min(d.Version, x.Version)})
	return repeated(true, "the status lists the secret until it is changed"), err
}

// revokeOwnAccess takes access out of a node's own declaration, and reports whether it gave any.
func revokeOwnAccess(t *store.Tx, nodeID string, revoked []resource.Access) (changed bool, err error) {
	own, err := store.FindOwnDeclaration(t, nodeID)
	if err != nil || !own.Found {
		return false, err
	}
	d, err := t.Store.OpenOwnInEffect(own)
	if err != nil {
		return false, err
	}
	if d.Resources, changed = blueprint.WithoutAccess(d.Resources, revoked); !changed {
		return false, nil
	}
	return true, t.PutOwnDeclaration(own, d)
}

// retireAuthoritiesBefore retires the versions of the CA that precede one. It reports false,
// and does nothing, if that one does not exist.
func retireAuthoritiesBefore(t *store.Tx, version int64) (bool, error) {
	all, err := t.Store.ReadAuthorities(t)
	if err != nil || int64(len(all)) < version {
		return false, err
	}
	_, err = t.Exec(keys.RetireAuthoritiesQuery, version, t.Now)
	return true, err
}
