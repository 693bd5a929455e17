package agent

import (
	"fmt"

	"muster.internal/api"
	"muster.internal/internal/proto/setup"
)

// Role is the mode that a machine runs in for one boot.
type Role string

const (
	// RoleEnroll reports the machine's hardware to the booter over AMQP, and
	// waits for an operator to approve disk setup.
	RoleEnroll Role = "enroll"
	// RoleNode authenticates as a member of the fleet.
	RoleNode Role = "node"
	// RoleRescue imports no pools and offers only shells.
	RoleRescue Role = "rescue"
	// RoleErase imports no pools, and erases the disks that the control plane names.
	RoleErase Role = "erase"
)

// A Boot is the role chosen at startup and the reason for it.
type Boot struct {
	Role   Role
	Pool   Pool // the machine's storage pool, if the role is RoleNode
	Reason string
}

// A PoolOpener opens storage pools and reads the node credential stored on them.
type PoolOpener interface {
	Pools() ([]Pool, error)
	Import(p Pool) error
	ReadCredential() (setup.Credential, error)
	Release(p Pool) error
}

// Start chooses the machine's role for this boot. A machine that finds a node
// credential on its own storage pool is a node even if it was booted to enroll, because
// the control plane may have missed the report that its setup succeeded. Start never
// wipes or writes a disk. The argument mode is the role that the machine was booted for.
func Start(mode, serverUUID string, opener PoolOpener) (Boot, setup.Credential) {
	none := setup.Credential{}
	if mode == string(RoleRescue) {
		return Boot{Role: RoleRescue, Reason: "booted in rescue mode"}, none
	}
	if mode == string(RoleErase) {
		return Boot{Role: RoleErase, Reason: "booted to erase its disks"}, none
	}
	enroll := func(format string, args ...any) (Boot, setup.Credential) {
		return Boot{Role: RoleEnroll, Reason: fmt.Sprintf(format, args...)}, none
	}
	pools, err := opener.Pools()
	if err != nil {
		return enroll("cannot list pools: %v", err)
	}
	// Find the pools that muster created on this machine. A pool's Stamp is its creator's UUID.
	var own []Pool
	for _, p := range pools {
		if p.Name == api.PoolName && api.SameUUID(p.Stamp, serverUUID) && serverUUID != "" {
			own = append(own, p)
		}
	}
	switch {
	case len(own) == 0 && len(pools) == 0:
		return enroll("no pool '%s' found", api.PoolName)
	case len(own) == 0:
		return enroll("pool '%s' (guid %s) is not stamped with this machine's UUID", pools[0].Name, pools[0].GUID)
	case len(own) > 1:
		return enroll("two pools named '%s' (guid %s and %s) are stamped with this machine's UUID; remove one of them",
			api.PoolName, own[0].GUID, own[1].GUID)
	}
	p := own[0]
	if err := opener.Import(p); err != nil {
		return enroll("cannot import pool '%s' (guid %s): %v", p.Name, p.GUID, err)
	}
	c, err := opener.ReadCredential()
	if err == nil && !api.SameUUID(c.ServerUUID, serverUUID) {
		err = fmt.Errorf("it belongs to machine %s", c.ServerUUID)
	}
	if err == nil {
		reason := fmt.Sprintf("pool '%s' (guid %s) contains this machine's credential", p.Name, p.GUID)
		return Boot{Role: RoleNode, Pool: p, Reason: reason}, c
	}
	reason := fmt.Sprintf("pool '%s' (guid %s) has no usable credential: %v", p.Name, p.GUID, err)
	if err := opener.Release(p); err != nil {
		reason += fmt.Sprintf("; closing the pool also failed: %v", err)
	}
	return enroll("%s", reason)
}
