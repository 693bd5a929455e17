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
	if err != nil {
		return nil, err
	}
	if row == nil {
		return nil, d.checkNotInDirectory(resource.NewRef(resource.KindGroup, name))
	}
	return resource.State{resource.FieldType: string(resource.KindGroup), resource.FieldGID: row[passwd.IDColumn]}, nil
}

// PutGroup creates a group, or changes the ID of an existing one. The argument current is the group's
// present state, or nil if it does not exist.
func (d *Driver) PutGroup(g *resource.Group, current resource.State) error {
	if current == nil {
		if err := d.checkDirectoriesAnswer(resource.KindGroup); err != nil {
			return err
		}
	}
	ids, err := d.loadIDs()
	if err != nil {
		return err
	}
	_, groups := d.idSpaces(ids)
	gid, err := groups.choose(g.Name, g.GID, noID, g.System)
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
	ids.Groups[g.Name] = gid
	ids.SharedGroups[g.Name] = true // so that the group survives the removal of a user with the same name
	return d.saveIDs(ids)
}

// explainIDInUse adds advice to the error of a tool such as groupadd, if the error says that an ID is taken.
// The agent has already checked the local account files, so the ID then belongs to an account in a network
// directory such as LDAP.
func explainIDInUse(err error, field string) error {
	if exitedWith(err, exitIDInUse) {
		return fmt.Errorf("%w; declare a %s that is not in use", err, field)
	}
	return err
}

// RemoveGroup deletes a group, and records its ID so that the agent gives it to no other group. It
// fails for a user's primary group, which groupdel refuses to delete.
func (d *Driver) RemoveGroup(name string) error {
	row, err := d.groups.Row(name)
	if err != nil {
		return err
	}
	if row == nil {
		return nil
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

// RestoreGroup gives a group that existed before the agent managed it its original ID back, if the
// declaration has changed the ID.
func (d *Driver) RestoreGroup(o resource.Owned) error {
	current, err := d.ReadGroup(o.Ref.Key())
	if err != nil {
		return err
	}
	if current == nil || o.Applied[resource.FieldGID] == "" || current[resource.FieldGID] == o.Found[resource.FieldGID] {
		return nil
	}
	gid, err := strconv.ParseInt(o.Found[resource.FieldGID], 10, 64)
	if err != nil {
		return fmt.Errorf("the agent's ledger does not record the original ID: %w", err)
	}
	return d.PutGroup(&resource.Group{Name: o.Ref.Key(), GID: &gid}, current)
}
