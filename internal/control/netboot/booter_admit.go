package netboot

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"muster.internal/api"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
	bounds "muster.internal/internal/domain/admission"
)

// Limits on the addresses that a booter may report as its own. An address in one of the booter's networks
// is never given to a machine, so a booter could otherwise exhaust the network. Its addresses elsewhere
// are only displayed.
const (
	maxAddressesPerNetwork = 4
	maxAddressesElsewhere  = 16
)

// AdmitBooter checks every request of a booter before its handler runs. It sets *name to the name of
// the caller's booter. It limits the size of *message, and removes or refuses whatever concerns networks
// that the booter does not serve. The argument subject is the UUID or MAC address in the request's path.
// A message of an unknown type is refused.
func (op Operations) AdmitBooter(ctx context.Context, name *string, subject string, message any) error {
	if op.by.Booter == "" {
		return api.Problemf(api.CodeForbidden, "key %s belongs to no booter", op.by.KeyID)
	}
	if *name != "" && *name != op.by.Booter {
		return api.Problemf(api.CodeForbidden,
			"key %s belongs to booter %s, and cannot act as %.64q; correct or remove muster-booter's --name",
			op.by.KeyID, op.by.Booter, *name)
	}
	*name = op.by.Booter
	if message == nil {
		return nil // only a call of BooterFeed has no body, and that handler hides other networks itself
	}
	if err := bounds.Bound(message); err != nil {
		return err
	}
	var foreignSightings []api.Sighting
	err := op.Snapshot(ctx, "admitting a booter's message", func(tx *db.ReadTx) error {
		s, err := findScope(tx, op.by)
		if err != nil {
			return err
		}
		if seen, ok := message.(*[]api.Sighting); ok {
			foreignSightings, err = s.admitSightings(seen)
			return err
		}
		return s.admit(subject, message)
	})
	if err != nil {
		return err
	}
	return op.recordForeignSightings(ctx, foreignSightings)
}

// admit refuses a message about a machine or NIC of a network that the booter does not serve. From a
// message that is a list, it removes the entries about such NICs instead of refusing the whole list. Any
// device on the booter's network can cause such an entry, and must not be able to block the reports
// about other devices.
func (s booterScope) admit(subject string, message any) error {
	switch m := message.(type) {
	case *api.BooterStatus:
		s.limitAddresses(m)
		return removeWhere(&m.Loops, func(l api.LoopingMachine) (bool, error) { return s.isForeignNIC(l.MAC) })
	case *[]api.BootTrace:
		return removeWhere(m, func(t api.BootTrace) (bool, error) { return s.isForeignNIC(t.MAC) })
	case *api.Announcement:
		_, err := s.checkConnection(m.ServerUUID, m.MAC, m.Source)
		return err
	case *api.SessionChange:
		machine, err := s.checkConnection(subject, m.MAC, m.Source)
		if err != nil {
			return err
		}
		// Only the booter to which the machine is connected may report that this connection was lost.
		if m.Lost != "" && m.Lost == machine.session {
			return s.checkAnnouncer(machine)
		}
		return nil
	case *api.Survey, *api.BusTaskReport, *api.TakeRequest, *api.SetupPermitRequest, *api.SetupProgress, *api.SetupOutcome:
		machine, err := s.checkMachine(subject)
		if err != nil {
			return err
		}
		return s.checkAnnouncer(machine)
	case *api.BootSecretRequest, *api.ErasureKeyRequest:
		return s.checkNIC(subject)
	}
	return fmt.Errorf("cannot admit a message from a booter: there is no rule for %T", message)
}

// removeWhere removes the unwanted items from *list. If isUnwanted fails, the list stays unchanged.
func removeWhere[T any](list *[]T, isUnwanted func(T) (bool, error)) error {
	var kept []T
	for _, item := range *list {
		unwanted, err := isUnwanted(item)
		if err != nil {
			return err
		}
		if !unwanted {
			kept = append(kept, item)
		}
	}
	*list = kept
	return nil
}

// limitAddresses removes from a booter's status the addresses that are not IPv4, and those beyond the
// limit for their network. It adds an error to the status for each network that has too many.
func (s booterScope) limitAddresses(b *api.BooterStatus) {
	var kept []string
	count := map[int]int{} // by the index of the network; -1 counts the addresses outside all of them
	for _, text := range b.Addresses() {
		if at, _ := netip.ParseAddr(text); !at.Is4() {
			continue
		}
		i := slices.IndexFunc(s.policy.Networks, func(n api.AdminNetwork) bool { return n.Contains(text) })
		most := maxAddressesPerNetwork
		if i < 0 {
			most = maxAddressesElsewhere
		}
		count[i]++
		if count[i] <= most {
			kept = append(kept, text)
		} else if i >= 0 && count[i] == most+1 {
			b.Errors = append(b.Errors, fmt.Sprintf("it has more than %d addresses in network %s; machines may get the others, such as %s",
				most, s.policy.Networks[i].Name, text))
		}
	}
	if len(kept) > 0 && kept[0] == b.Address {
		b.OtherAddresses = kept[1:]
	} else {
		b.Address, b.OtherAddresses = "", kept
	}
}

// admitSightings filters *seen, the boot requests that a booter reports. It removes a request if its DHCP
// relay or its NIC belongs to a network that the booter does not serve. It returns the requests that
// were removed because of their NIC, since such a NIC may have been moved to one of this booter's networks.
func (s booterScope) admitSightings(seen *[]api.Sighting) (foreignSightings []api.Sighting, err error) {
	err = removeWhere(seen, func(v api.Sighting) (bool, error) {
		if s.isForeign(hasRelay, v.Giaddr) {
			return true, nil
		}
		mac, invalid := api.ParseMAC(v.MAC)
		if invalid != nil {
			return false, nil // the handler refuses it
		}
		isForeign, err := s.isForeignSighting(mac)
		if isForeign {
			v.MAC = mac
			foreignSightings = append(foreignSightings, v)
		}
		return isForeign, err
	})
	return foreignSightings, err
}

// isForeignSighting reports whether a NIC that the booter has seen belongs to a network that the
// booter does not serve.
func (s booterScope) isForeignSighting(mac string) (bool, error) {
	b, err := store.FindBootRecord(s.from, mac)
	if err != nil {
		return false, err
	}
	// A record with neither a network nor a machine is open to every booter, whichever saw the NIC first.
	if b.Network != "" || b.ServerUUID != "" {
		return s.isForeignNIC(mac)
	}
	// The boot record names no machine, but a machine may have listed this NIC among its hardware.
	owner, err := macOwner(s.from, mac)
	if err != nil {
		return false, err
	}
	m, err := s.findMachine(owner)
	return m.isForeign && m.state != api.AwaitingSetup, err
}

// checkConnection checks a new machine's connection to its booter. It returns an error if the source
// address, the NIC or the machine belongs to a network that the booter does not serve. A source address
// outside all networks of the boot policy is accepted, because another DHCP server may have assigned it.
func (s booterScope) checkConnection(uuid, mac, source string) (scopedMachine, error) {
	if at, err := netip.ParseAddrPort(source); err == nil {
		source = at.Addr().String()
	}
	if s.isForeign(api.AdminNetwork.Contains, source) {
		return scopedMachine{}, s.refuse("address " + source)
	}
	if err := s.checkNIC(mac); err != nil {
		return scopedMachine{}, err
	}
	return s.checkMachine(uuid)
}

// checkNIC refuses a NIC that belongs to a network that the booter does not serve.
func (s booterScope) checkNIC(mac string) error {
	isForeign, err := s.isForeignNIC(mac)
	if err != nil {
		return err
	}
	if isForeign {
		return s.refuse("NIC " + mac)
	}
	return nil
}

// checkMachine looks up a machine, and refuses it if it belongs to a network that the booter does not serve.
func (s booterScope) checkMachine(uuid string) (scopedMachine, error) {
	m, err := s.findMachine(uuid)
	if err != nil {
		return m, err
	}
	if m.isForeign {
		return m, s.refuse("machine " + m.uuid)
	}
	return m, nil
}

// checkAnnouncer refuses a machine that announced itself through another booter, even of the same network.
func (s booterScope) checkAnnouncer(m scopedMachine) error {
	if m.booter != "" && m.booter != s.booter.Name {
		return api.Problemf(api.CodeForbidden, "booter %s cannot speak for machine %s, which announced itself through booter %s",
			s.booter.Name, m.uuid, m.booter)
	}
	return nil
}

func (s booterScope) refuse(what string) error {
	return api.Problemf(api.CodeForbidden, "booter %s cannot speak for %s, which belongs to a network that the booter was not given; "+
		"see muster boot booter ls, and muster boot ls", s.booter.Name, what)
}
