package bmc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
)

// maxWalkRequests limits the Redfish requests of one health check or inventory. It is enough for a
// server with eight GPUs whose BMC lacks $expand, and so needs a request for every resource.
const maxWalkRequests = 800

// maxMembers limits the size of a collection. The largest collections on real BMCs have a few hundred members.
const maxMembers = 2048

// A walk reads many resources of a BMC, for a health check or an inventory. After a failure that is not
// limited to one resource, such as a timeout, all further reads return that failure.
type walk struct {
	*redfishDriver
	ctx      context.Context
	requests int
	failure  error

	root       resource
	expands    bool     // the BMC supports $expand, which includes the members in a collection
	otherHosts []string // the ComputerSystem paths of the other machines that this BMC manages
}

func (d *redfishDriver) newWalk(ctx context.Context) *walk { return &walk{redfishDriver: d, ctx: ctx} }

// startWalk returns a walk that has read the Redfish service root, and has found the other machines
// that the same BMC manages.
func (d *redfishDriver) startWalk(ctx context.Context) (*walk, error) {
	w := d.newWalk(ctx)
	if err := w.load(rootPath, &w.root); err != nil {
		return nil, err
	}
	w.expands = w.root.ProtocolFeaturesSupported.ExpandQuery.NoLinks
	var systems resource
	if err := w.load(systemsPath, &systems); err != nil {
		return nil, err
	}
	for _, m := range systems.Members[:min(len(systems.Members), maxSystems)] {
		if len(m.Path) > maxSystemPath || samePath(m.Path, d.found.Path) {
			continue
		}
		// A ComputerSystem counts as a machine only if it has a reset action.
		var other resource
		if w.load(m.Path, &other) == nil && other.Actions.Reset.Target != "" {
			w.otherHosts = append(w.otherHosts, m.Path)
		}
	}
	return w, w.failure
}

var errNotOffered = errors.New("the BMC does not offer that")

// load decodes the resource at path. An empty path comes from a missing link, and gives errNotOffered.
func (w *walk) load(path string, into any) error {
	w.requests++
	if w.failure == nil && w.requests > maxWalkRequests {
		w.failure = fmt.Errorf("that takes more than %d requests", maxWalkRequests)
	}
	if w.failure != nil {
		return w.failure
	}
	if path == "" {
		return errNotOffered
	}
	_, err := w.fetch(w.ctx, path, into)
	if err != nil && w.ctx.Err() != nil {
		err = w.ctx.Err()
	}
	if err != nil && !concernsOneResource(err) {
		w.failure = err
	}
	return err
}

func (w *walk) resolve(l link) (r resource, err error) {
	err = w.load(l.Path, &r)
	r.link = l
	return r, err
}

// members reads the members of a Redfish collection, following its pages. If the function wanted is not
// nil, only the members for whose path it returns true are read. With an error, members still returns
// the members that it could read, unless the collection is too large.
func (w *walk) members(collection link, wanted func(path string) bool) (all []resource, err error) {
	var page resource
	// $expand returns the members in the same response, which is worthwhile only if all of them are wanted.
	isExpanded := false
	if w.expands && wanted == nil && collection.Path != "" {
		isExpanded = w.load(collection.Path+"?$expand=.", &page) == nil
	}
	if !isExpanded {
		page, err = w.resolve(collection)
	}
	for {
		if len(all)+len(page.Members) > maxMembers {
			// Treat an oversized collection like a BMC whose responses exceed their memory budget.
			w.failure = w.transport.budget.end(errOverBudget)
			return nil, w.failure
		}
		for _, m := range page.Members {
			if wanted != nil && !wanted(m.Path) {
				continue
			}
			var unread error
			if m.ID == "" && m.Name == "" { // the member is only a link
				m, unread = w.resolve(m.link)
			}
			if unread == nil {
				all = append(all, m)
			} else if err == nil {
				err = unread
			}
		}
		if page.Next == "" {
			return all, err
		}
		next, unread := w.resolve(link{page.Next})
		if unread != nil {
			return all, unread
		}
		if next.Next == page.Next {
			return all, errors.New("the BMC repeats one page of a list")
		}
		page = next
	}
}

// namesOtherHost reports whether one of the words in text is the Redfish name of another machine that
// this BMC manages, such as Node1 in "Node1.BIOS".
func (w *walk) namesOtherHost(text string) bool {
	words := strings.FieldsFunc(text, func(r rune) bool { return strings.ContainsRune(" ./:,()", r) })
	return slices.ContainsFunc(w.otherHosts, func(host string) bool {
		name := baseName(host)
		return len(name) > 2 && slices.Contains(words, name) // a name such as "2" could mean anything
	})
}

// manager returns the Redfish Manager resource, which describes the BMC itself. If the machine's
// ComputerSystem does not link to one, it takes the first Manager that is not an auxiliary controller.
func (w *walk) manager() (resource, error) {
	if links := w.found.Links.ManagedBy; len(links) > 0 {
		return w.resolve(links[0])
	}
	managers, err := w.members(link{managersPath}, nil)
	if isMissing(err) {
		err = nil
	}
	for _, m := range managers {
		if m.ManagerType != "AuxiliaryController" {
			return m, nil
		}
	}
	return resource{}, cmp.Or(err, errNotOffered)
}
