package accounts

import (
	"fmt"
	"strconv"

	"muster.internal/api/resource"
	"muster.internal/internal/host/passwd"
)

// ReadGroup returns the state of a group, or nil if it does not exist.
func (d *Driver) ReadGroup(name string) (resource.State, error) {
	row, err := d.groups.Row(name)
	if row == nil {
		return nil, err
	}
	return resource.State{resource.FieldType: string(resource.KindGroup), resource.FieldGID: row[passwd.IDColumn]}, nil
}

// PutGroup creates a group if current is nil, and otherwise changes its ID.
func (d *Driver) PutGroup(g *resource.Group, current resource.State) error {
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	_, groups := d.idSpaces(ids)
	gid, err := groups.choose(g.Name, g.GID, -1, g.System)
	if err != nil {
		return err
	}
	tool := "groupadd"
	if current != nil {
		tool = "groupmod"
	}
	if err := d.run(tool, "--gid", strconv.Itoa(gid), "--", g.Name); err != nil {
		return explainIDInUse(err, "gid")
	}
	ids.Groups[g.Name], ids.SharedGroups[g.Name] = gid, true
	return d.saveIDs(ids)
}

// explainIDInUse adds the next step to the error for an ID that only a network directory
// knows.
func explainIDInUse(err error, field string) error {
	if exitedWith(err, exitIDInUse) {
		return fmt.Errorf("%w; declare a %s that is not in use", err, field)
	}
	return err
}

// RemoveGroup deletes a group. groupdel refuses a user's primary group.
func (d *Driver) RemoveGroup(name string) error {
	row, err := d.groups.Row(name)
	if row == nil {
		return err
	}
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	ids.Groups[name], _ = strconv.Atoi(row[passwd.IDColumn])
	if err := d.saveIDs(ids); err != nil {
		return err
	}
	return d.run("groupdel", "--", name)
}

// RestoreGroup gives an adopted group its original ID, if the declaration set one.
func (d *Driver) RestoreGroup(o resource.Owned) error {
	current, err := d.ReadGroup(o.Ref.Key())
	if current == nil || o.Applied[resource.FieldGID] == "" || current[resource.FieldGID] == o.Found[resource.FieldGID] {
		return err
	}
	gid, err := strconv.ParseInt(o.Found[resource.FieldGID], 10, 64)
	if err != nil {
		return fmt.Errorf("the agent's ledger does not record the original ID: %w", err)
	}
	return d.PutGroup(&resource.Group{Name: o.Ref.Key(), GID: &gid}, current)
}
