package planning

import (
	"muster.internal/internal/control/db"
	"muster.internal/internal/control/quorums"
	"muster.internal/internal/control/store"
)

// loadQuorums fills in the policy and the open quorums. It decodes only those that have changed.
func (f *FleetReader) loadQuorums(r *db.ReadTx, state *FleetState) (err error) {
	if state.QuorumPolicy, err = store.FindQuorumPolicy(r); err != nil {
		return err
	}
	cached := map[string]*quorums.Quorum{}
	for _, q := range f.last.Quorums {
		cached[q.Name()] = q
	}
	var names []string
	if err := r.Each(OpenQuorumsQuery, nil, func(scan func(...any) error) error {
		var name string
		var rev int64
		err := scan(&name, &rev)
		if q := cached[name]; q != nil && q.Rev != rev {
			delete(cached, name)
		}
		names = append(names, name)
		return err
	}); err != nil {
		return err
	}
	for _, name := range names {
		q := cached[name]
		if q == nil {
			if q, err = quorums.FindQuorum(r, name); err != nil {
				return err
			}
		}
		state.Quorums = append(state.Quorums, q)
	}
	return nil
}

// OpenQuorumsQuery lists the name and the revision of each quorum that is not closed.
var OpenQuorumsQuery = db.Define("quorums/open", `SELECT name, rev FROM quorums WHERE NOT closed ORDER BY name`)
