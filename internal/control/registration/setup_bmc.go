package registration

import (
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	"muster.internal/internal/domain/lifecycle"
	"muster.internal/internal/proto/setup"
)

// bmcInputs decides whether a setup creates muster's own account in the machine's BMC.
type bmcInputs struct {
	announced *api.HostBMC // nil if the machine's agent cannot create an account
	ownership api.Ownership
	confirmed *store.BMC // nil if the machine has no BMC record
}

// findBMCInputs returns the stored part of a machine's bmcInputs.
func findBMCInputs(from db.Querier, uuid string) (in bmcInputs, err error) {
	if _, err := from.Get(store.OwnershipQuery, []any{uuid}, &in.ownership); err != nil {
		return in, err
	}
	in.confirmed, err = store.FindBMC(from, uuid)
	return in, err
}

// storedObstacle returns why an operator's earlier decision rules out an account, or "".
func (in bmcInputs) storedObstacle() string {
	if in.ownership != api.FleetOwned {
		return "the machine is shared"
	}
	if in.confirmed != nil && !in.confirmed.OwnAccount {
		return "muster keeps the login that an operator has confirmed"
	}
	return ""
}

// addBMCPlan sets p.BMC, and warns of what would keep muster from using the account.
func addBMCPlan(p *api.SetupPlan, in SetupInputs, q api.SetupRequest) {
	announced := in.BMC.announced
	if announced == nil {
		return // an older agent refuses a plan with a field that it does not know
	}
	switch obstacle := in.BMC.storedObstacle(); {
	case q.NoBMCAccount && in.BMC.confirmed != nil:
		p.BMC = &api.BMCPlan{Reason: "a new one was declined, and muster keeps the login that it has"}
		return
	case q.NoBMCAccount:
		p.BMC = &api.BMCPlan{Reason: "it was declined"}
		return
	case obstacle != "":
		p.BMC = &api.BMCPlan{Reason: obstacle}
		return
	case announced.Problem != "":
		p.BMC = &api.BMCPlan{Reason: announced.Problem, Unavailable: true}
		return
	}

	var imported string
	if in.Expected != nil {
		imported = in.Expected.BMC
	}
	p.BMC = &api.BMCPlan{Create: true, Address: chooseBMCAddress(announced.Address, imported)}
	const remedy = ", and run muster machine bmc confirm after the setup, which needs no password"
	if p.BMC.Address == "" {
		p.Warnings = append(p.Warnings, "its BMC has no address; give it one"+remedy)
	}
	if announced.LANDisabled {
		p.Warnings = append(p.Warnings, "IPMI over LAN is switched off in its BMC; switch it on"+remedy)
	}
}

// chooseBMCAddress returns the address at which muster logs in by IPMI. An operator's imported address
// overrules the machine's claim, except that the machine knows the port. Either address may be empty.
func chooseBMCAddress(announced, imported string) string {
	if imported == "" {
		return announced
	}
	announcedHost, _, _ := api.SplitBMCAddress(announced) // the host is empty if there is no address
	importedHost, _, _ := api.SplitBMCAddress(imported)   // the import has validated it
	if announcedHost == importedHost {
		return announced
	}
	return strings.TrimSuffix(imported, ":443") // that port is Redfish's
}

// issueBMCAccount returns the account that the machine's setup creates in its BMC, or nil if it creates
// none. The password is stored before the machine can set it. Each setup gets a new one, because two
// setups of one identity may run on different hardware.
func issueBMCAccount(t *store.Tx, m *store.Machine) (*api.BMCLogin, error) {
	plan := m.Registration.DiskLayout.BMC
	if plan == nil || !plan.Create {
		return nil, nil
	}
	in, err := findBMCInputs(t, m.UUID)
	if err != nil {
		return nil, err
	}
	if in.storedObstacle() != "" {
		return nil, nil // an operator has decided otherwise since the approval
	}
	a, err := store.FindBMCAccount(t, m.UUID)
	if err != nil {
		return nil, err
	}
	if a == nil {
		digits, err := t.Store.RandomHex(5)
		if err != nil {
			return nil, err
		}
		a = &store.BMCAccount{ServerUUID: m.UUID}
		a.Username = api.BMCAccountPrefix + digits[:9]
	}

	approval, err := db.FindCause(t, store.RegistrationSubject(m.UUID), string(lifecycle.ApproveSetup), m.Registration.OperationID)
	if err != nil {
		return nil, err
	}
	defer t.ActFor(approval)()
	a.Address, a.ApprovedBy = plan.Address, approval.By
	a.IsClaim, a.MayAskNode = true, false
	password, err := t.AddBMCPassword(a)
	if err != nil {
		return nil, err
	}
	if _, err := t.Audit(store.ActionIssueBMCAccount, store.PowerSubject(m.UUID), db.Detail{"username": a.Username, "address": a.Address}); err != nil {
		return nil, err
	}
	return &api.BMCLogin{Username: a.Username, Password: password}, t.MoveBMCAccount(a, api.BMCAccountCreating)
}

// finishBMCAccount has the account of a completed setup verified, unless the setup's output says that it
// was not created. Success needs no report, because only a login can show it.
func finishBMCAccount(t *store.Tx, m *store.Machine) error {
	plan := m.Registration.DiskLayout
	if plan == nil || plan.BMC == nil || !plan.BMC.Create {
		return nil
	}
	a, err := store.FindBMCAccount(t, m.UUID)
	if err != nil {
		return err
	}
	if a == nil || a.State != api.BMCAccountCreating {
		return nil
	}
	if reason, failed := setup.ParseBMCFailure(m.Stdout); failed {
		return t.FailBMCAccount(a, "the setup could not create the account: "+reason)
	}
	return t.MoveBMCAccount(a, api.BMCAccountVerifying)
}
