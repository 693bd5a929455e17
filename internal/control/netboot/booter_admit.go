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

// A booter's addresses in its networks are kept from machines, so it may have only a few. The others are only shown.
const (
	maxAddressesPerNetwork = 4
	maxAddressesElsewhere  = 16
)

// AdmitBooter is the step that every request of a booter passes before its handler runs. It sets *name
// to the name of the caller's booter. It bounds *message, and removes or refuses what concerns other networks.
// subject is the UUID or MAC address in the request's path. A type of message that it does not know is refused.
func (op Operations) AdmitBooter(ctx context.Context, name *string, subject string, message any) error {
	if op.by.Booter == "" {
		return api.Problemf(api.CodeForbidden, "key %s belongs to no booter", op.by.KeyID)
	}
	if *name != "" && *name != op.by.Booter {
		return api.Problemf(api.CodeForbidden, "key %s belongs to booter %s, and cannot act as %.64q; correct or remove muster-booter's --name",
			op.by.KeyID, op.by.Booter, *name)
	}
	*name = op.by.Booter
	if message == nil {
		return nil // the feed, which is kept to the booter's networks as it is read
	}
	if err := bounds.Bound(message); err != nil {
		return err
	}
	var strays []api.Sighting
	err := op.Snapshot(ctx, "admitting a booter's message", func(tx *db.ReadTx) error {
		r, err := findReach(tx, op.by)
		if err != nil {
			return err
		}
		if seen, ok := message.(*[]api.Sighting); ok {
			strays, err = r.admitSightings(seen)
			return err
		}
		return r.admit(subject, message)
	})
	if err != nil {
		return err
	}
	return op.recordStrays(ctx, strays)
}

// admit removes foreign entries from a list instead of refusing it, because any device on the booter's
// network can cause them, and must not block the reports about others.
func (r reach) admit(subject string, message any) error {
	switch m := message.(type) {
	case *api.BooterStatus:
		r.limitAddresses(m)
		return removeWhere(&m.Loops, func(l api.LoopingMachine) (bool, error) { return r.isForeignNIC(l.MAC) })
	case *[]api.BootTrace:
		return removeWhere(m, func(t api.BootTrace) (bool, error) { return r.isForeignNIC(t.MAC) })
	case *api.Announcement:
		_, err := r.checkConnection(m.ServerUUID, m.MAC, m.Source)
		return err
	case *api.SessionChange:
		machine, err := r.checkConnection(subject, m.MAC, m.Source)
		if err != nil {
			return err
		}
		if m.Lost != "" && m.Lost == machine.session { // only its own booter can lose a connection
			return r.checkAnnouncer(machine)
		}
		return nil
	case *api.Survey, *api.BusBurnInReport, *api.TakeRequest, *api.SetupProgress, *api.SetupOutcome:
		machine, err := r.checkMachine(subject)
		if err != nil {
			return err
		}
		return r.checkAnnouncer(machine)
	case *api.BootSecretRequest, *api.ErasureKeyRequest:
		return r.checkNIC(subject)
	}
	return fmt.Errorf("cannot admit a message from a booter: there is no rule for %T", message)
}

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

func (r reach) limitAddresses(b *api.BooterStatus) {
	var kept []string
	count := map[int]int{} // by the index of the network, or -1
	for _, text := range b.Addresses() {
		if at, _ := netip.ParseAddr(text); !at.Is4() {
			continue
		}
		i := slices.IndexFunc(r.policy.Networks, func(n api.AdminNetwork) bool { return hasAddress(n, text) })
		most := maxAddressesPerNetwork
		if i < 0 {
			most = maxAddressesElsewhere
		}
		count[i]++
		if count[i] <= most {
			kept = append(kept, text)
		} else if i >= 0 && count[i] == most+1 {
			b.Errors = append(b.Errors, fmt.Sprintf("it has more than %d addresses in network %s; machines may get the others, such as %s",
				most, r.policy.Networks[i].Name, text))
		}
	}
	if len(kept) > 0 && kept[0] == b.Address {
		b.OtherAddresses = kept[1:]
	} else {
		b.Address, b.OtherAddresses = "", kept
	}
}

// admitSightings removes the sightings that concern other networks. It returns those among them whose
// NIC may have moved to one of the booter's networks.
func (r reach) admitSightings(seen *[]api.Sighting) (strays []api.Sighting, err error) {
	err = removeWhere(seen, func(v api.Sighting) (bool, error) {
		if r.isForeign(hasRelay, v.Giaddr) {
			return true, nil
		}
		mac, invalid := api.ParseMAC(v.MAC)
		if invalid != nil {
			return false, nil // the handler refuses it
		}
		isForeign, err := r.isForeignSighting(mac)
		if isForeign {
			v.MAC = mac
			strays = append(strays, v)
		}
		return isForeign, err
	})
	return strays, err
}

func (r reach) isForeignSighting(mac string) (bool, error) {
	b, err := store.FindBootRecord(r.from, mac)
	if err != nil {
		return false, err
	}
	// Having seen a NIC first does not keep other booters from finding its network.
	if b.Network != "" || b.ServerUUID != "" {
		return r.isForeignNIC(mac)
	}
	// A further NIC of an admitted machine may have no record yet.
	owner, err := macOwner(r.from, mac)
	if err != nil {
		return false, err
	}
	m, err := r.findMachine(owner)
	return m.isForeign && m.state != api.AwaitingSetup, err
}

// checkConnection checks a machine's connection to the boot bus. Its source may be in no network of
// the policy, as when another DHCP server assigns the addresses.
func (r reach) checkConnection(uuid, mac, source string) (reachedMachine, error) {
	if at, err := netip.ParseAddrPort(source); err == nil {
		source = at.Addr().String()
	}
	if r.isForeign(hasAddress, source) {
		return reachedMachine{}, r.refuse("address " + source)
	}
	if err := r.checkNIC(mac); err != nil {
		return reachedMachine{}, err
	}
	return r.checkMachine(uuid)
}

func (r reach) checkNIC(mac string) error {
	isForeign, err := r.isForeignNIC(mac)
	if isForeign {
		return r.refuse("NIC " + mac)
	}
	return err
}

// checkMachine refuses a machine of another network.
func (r reach) checkMachine(uuid string) (reachedMachine, error) {
	m, err := r.findMachine(uuid)
	if m.isForeign {
		return m, r.refuse("machine " + m.uuid)
	}
	return m, err
}

// checkAnnouncer refuses a machine that announced itself through another booter, even of the same network.
func (r reach) checkAnnouncer(m reachedMachine) error {
	if m.booter != "" && m.booter != r.booter.Name {
		return api.Problemf(api.CodeForbidden, "booter %s cannot speak for machine %s, which announced itself through booter %s",
			r.booter.Name, m.uuid, m.booter)
	}
	return nil
}

func (r reach) refuse(what string) error {
	return api.Problemf(api.CodeForbidden, "booter %s cannot speak for %s, which belongs to a network that the booter was not given; "+
		"see muster boot booter ls, and muster boot ls", r.booter.Name, what)
}
