package power

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/control/bmc"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// claimUser is the user name under which the refused logins of all unverified accounts at one address are
// counted together. Some BMCs block a client after refused logins, whatever its user names were.
const claimUser = "(unverified)"

// sharedAddressSpace is private in effect, but not for netip.Addr.IsPrivate (RFC 6598).
var sharedAddressSpace = netip.MustParsePrefix("100.64.0.0/10")

var allExpectedQuery = db.Define("bmcs/all-expected", `SELECT `+store.ExpectedColumns+` FROM expected_machines ORDER BY expected_id`)

// An ownLogin is the part of a VerifiedBMC that concerns muster's own account.
type ownLogin struct {
	account  *store.BMCAccount // as it was read before the login
	isClaim  bool              // muster logs in by itself, and no admin has chosen the address
	password string            // the one with which the login has succeeded
}

// useOwnAccount makes v log in with muster's own account in p's BMC.
func (v *VerifiedBMC) useOwnAccount(from db.Querier, p powerTarget) error {
	a, err := p.findAccount(from, "confirm the BMC of")
	if err != nil {
		return err
	}
	v.setAccount(a)
	return nil
}

// setAccount makes v log in with a. It allows cipher suite 3, whose SHA-1 matters only for a password that
// can be guessed.
func (v *VerifiedBMC) setAccount(a *store.BMCAccount) {
	v.own = &ownLogin{account: a}
	v.Protocol, v.Username = api.BMCIPMI, a.Username
	v.OwnAccount, v.AllowCipherSuite3 = true, true
}

// verifyClaim logs in with the account that a machine says it has created, at the address in its approved
// plan. It stores the BMC only if that has the newest password and the machine's identity.
//
// The machine may lie about all of this. It knows only its own account, whose name no other BMC has, and an
// IPMI login reveals nothing to a peer that lacks the password.
func (s *Service) verifyClaim(ctx context.Context, a *store.BMCAccount) error {
	confirmAdvice := "run muster machine bmc confirm " + a.ServerUUID
	if a.Address == "" {
		return finalErrorf("the account was created, but the BMC had no address; give it one, and %s", confirmAdvice)
	}
	passwords, err := s.BMCPasswords(a)
	if err != nil {
		return finalError{err}
	}
	var v VerifiedBMC
	v.setAccount(a)
	v.Address, v.own.isClaim = a.Address, true
	err = s.Snapshot(ctx, "checking the address of a BMC", func(r *db.ReadTx) error {
		p, err := findRegisteredTarget(r, a.ServerUUID)
		if err != nil {
			return err
		}
		if p.bmc != nil && p.bmc.Address == a.Address {
			v.AcceptIdentity = p.bmc.AcceptedIdentity
		}
		if v.Identity, err = p.bmcIdentity(); err != nil {
			return err
		}
		return p.checkClaimedAddress(r, a.Address, s.allow)
	})
	if err == nil {
		err = s.verifyBMC(ctx, &v)
	}
	switch isRefused := errors.Is(err, bmc.ErrCredentials); {
	case api.IsCode(err, api.CodeConflict), api.IsCode(err, api.CodeInvalid), api.IsCode(err, api.CodeNotFound):
		return finalErrorf("muster does not log in at %s: %v; if that is the machine's BMC, %s", a.Address, err, confirmAdvice)
	case isRefused && !v.wasRefused:
		return fmt.Errorf("logins at %s are paused, because it has refused other new accounts", a.Address)
	case isRefused:
		return fmt.Errorf("%w at %s, which may be another machine's; check the address, and %s --address ADDRESS",
			bmc.ErrCredentials, a.Address, confirmAdvice)
	case errors.Is(err, bmc.ErrUnreachable):
		return fmt.Errorf("%w; check that IPMI over LAN is switched on, and that musterd can reach it; then %s", err, confirmAdvice)
	case err != nil:
		return err
	}
	if v.own.password != passwords[0] {
		reason := "the BMC at " + a.Address + " lacks the password that the machine was to set, and may be another machine's"
		return s.updateAccount(ctx, a, func(t *store.Tx, a *store.BMCAccount) error {
			return DistrustBMC(t, a.ServerUUID, reason)
		})
	}
	_, err = s.SaveVerifiedBMC(ctx, s.Now(), api.SystemCaller, a.ServerUUID, v)
	if api.IsCode(err, api.CodeConflict) {
		return finalError{err}
	}
	return err
}

// DistrustBMC ends the power control of a machine. It keeps muster's own account, if there is one, so that an
// admin can confirm the BMC again without a password.
func DistrustBMC(t *store.Tx, uuid, reason string) error {
	a, err := store.FindBMCAccount(t, uuid)
	if err != nil {
		return err
	}
	b, err := store.FindBMC(t, uuid)
	if err != nil {
		return err
	}
	if err := t.RemoveBMC(b, reason); err != nil {
		return err
	}
	if a == nil {
		return nil
	}
	return t.FailBMCAccount(a, reason+"; check that, and run muster machine bmc confirm "+uuid)
}

// checkClaimedAddress returns a conflict unless muster may send a login to an address that no admin has
// confirmed for p. The address must not be known as that of another machine's BMC. Unless an operator has
// imported it, it must also be IPMI's port in a private network, or be in one of the allowed networks.
func (p powerTarget) checkClaimedAddress(from db.Querier, address string, allowed []netip.Prefix) error {
	var imported string
	if p.expected != nil {
		imported = p.expected.BMC
	}
	if !isPlausibleBMC(address, imported, allowed) {
		return api.Problemf(api.CodeConflict, "a machine may only name port 623 in a private network, or a network of musterd's --bmc-allow")
	}
	confirmed, err := store.FindBMCs(from, store.AllBMCsQuery)
	if err != nil {
		return err
	}
	for _, b := range confirmed {
		if b.ServerUUID != p.id && mayBeSameBMC(address, b.Address) {
			return api.Problemf(api.CodeConflict, "that is the address of the BMC of machine %s", b.Name())
		}
	}
	rows, err := store.FindExpected(from, allExpectedQuery)
	if err != nil {
		return err
	}
	for _, row := range rows {
		if row.ServerUUID != p.id && mayBeSameBMC(address, row.BMC) {
			return api.Problemf(api.CodeConflict, "that address was imported for another machine, %s", row.ID)
		}
	}
	return nil
}

// isPlausibleBMC reports whether a machine's claimed address is one at which its BMC could be. imported is
// the address that an operator has imported for the machine, or "".
func isPlausibleBMC(claimed, imported string, allowed []netip.Prefix) bool {
	host, port, _ := api.SplitBMCAddress(claimed) // the plan has only valid addresses
	if importedHost, _, _ := api.SplitBMCAddress(imported); host == importedHost {
		return true
	}
	ip, err := netip.ParseAddr(host)
	if err != nil {
		return false
	}
	if slices.ContainsFunc(allowed, func(network netip.Prefix) bool { return network.Contains(ip) }) {
		return true
	}
	isPrivate := ip.IsPrivate() || sharedAddressSpace.Contains(ip)
	return isPrivate && isIPMIPort(port)
}

func isIPMIPort(port string) bool { return port == "" || port == "623" }

// mayBeSameBMC reports whether an address for IPMI may lead to the BMC that is known under another address,
// which may be for Redfish. Only BMCs behind one gateway share a host, and then each has its own port.
func mayBeSameBMC(claimed, known string) bool {
	host, port, _ := api.SplitBMCAddress(claimed)
	knownHost, knownPort, _ := api.SplitBMCAddress(known) // the host is empty if no address is known
	if !strings.EqualFold(host, knownHost) {
		return false
	}
	return isIPMIPort(port) || port == knownPort
}

// checkOwnLogin returns the stored account with which v has logged in. It returns an error if the account
// has changed since, or if muster has logged in by itself and must not trust the result.
func (p powerTarget) checkOwnLogin(t *store.Tx, v VerifiedBMC) (*store.BMCAccount, error) {
	a, err := p.findAccount(t, "confirm the BMC of")
	if err != nil {
		return nil, err
	}
	if a.Username != v.Username {
		return nil, api.Problemf(api.CodeConflict, "cannot confirm the BMC of machine %s: %v; try again", p.name, errAccountChanged)
	}
	if !v.own.isClaim {
		return a, nil
	}
	if a.AttemptID != v.own.account.AttemptID {
		return nil, errAccountChanged
	}
	owner, err := p.findOtherOwner(t, v)
	if err != nil {
		return nil, err
	}
	if owner != "" {
		return nil, api.Problemf(api.CodeConflict, "the BMC at %s is that of machine %s; check both machines", v.Address, owner)
	}
	return a, nil
}

// saveOwnLogin saves a as the account of a trusted BMC, which has accepted the given login.
func saveOwnLogin(t *store.Tx, a *store.BMCAccount, login *ownLogin) error {
	if err := t.DropOlderBMCPasswords(a, login.password); err != nil {
		return err
	}
	isChangingPassword := a.IsChanging() && a.State != api.BMCAccountVerifying
	if isChangingPassword {
		return t.PutBMCAccount(a) // an admin's confirmation does not end that change
	}
	a.IsClaim = false
	return t.MoveBMCAccount(a, api.BMCAccountReady)
}
