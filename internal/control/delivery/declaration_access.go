package delivery

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/store"
)

// AccountFinder returns a store.AccessFinder for the accounts that modules and nodes' own declarations give an
// operator. It goes by the operator's name, which must be that of the account or begin the comment of one of its keys.
func AccountFinder(s *store.Store) store.AccessFinder {
	return func(from db.Querier, _ time.Time, creator string) (all []store.Access, _ error) {
		_, operator, _ := strings.Cut(creator, ":")
		add := func(subject string, resources []resource.Resource, remedy string) {
			for _, user := range accountsOf(operator, resources) {
				description := fmt.Sprintf("user %s, by its name or that of an SSH key; if that is theirs, %s", user, remedy)
				all = append(all, store.Access{CreatedAccess: api.CreatedAccess{Subject: subject, Description: description}})
			}
		}
		modules, err := store.FindModules(from, store.DesiredModulesQuery)
		if err != nil {
			return nil, err
		}
		for _, v := range modules {
			add("module/"+v.Name, v.Document.Resources, "take it out of the module, and run muster module add or muster apply")
		}
		rows, err := store.FindActiveOwnDeclarations(from)
		if err != nil {
			return nil, err
		}
		for id, row := range rows {
			own, _ := s.OpenOwnInEffect(row) // an unreadable declaration must not prevent the removal
			add(store.NodeSubject(id), own.Resources, "take it out with muster machine config set "+id+" FILE")
		}
		slices.SortStableFunc(all, func(a, b store.Access) int { return cmp.Compare(a.Subject, b.Subject) })
		return all, nil
	}
}

// accountsOf returns the users in resources that have the operator's name, or a key with a comment such as NAME@HOST.
func accountsOf(operator string, resources []resource.Resource) (users []string) {
	// An operator from an identity provider has a prefix, and often an email address as a name.
	name, _, _ := strings.Cut(operator[strings.LastIndexByte(operator, ':')+1:], "@")
	isTheirs := func(key string) bool {
		return slices.ContainsFunc(strings.Fields(key), func(word string) bool { return word == name || strings.HasPrefix(word, name+"@") })
	}
	for _, r := range resources {
		if r.User == nil || r.Absent {
			continue
		}
		if r.User.Name == name || slices.ContainsFunc(r.User.SSHKeys, isTheirs) {
			users = append(users, r.User.Name)
		}
	}
	return users
}
