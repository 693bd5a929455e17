package console

// addGrantsCard lists the node's accounts at providers, if it has any.
func addGrantsCard(r *request, p *page, nodeID string) error {
	grants, err := r.api.NodeGrants(r.ctx, nodeID)
	if err != nil {
		return err
	}
	if len(grants) == 0 {
		return nil
	}
	t := newTable(empty{}, "Provider", "Name", "Member of", "State", "Changed")
	for _, g := range grants {
		t.add("", text(g.Provider), mono(g.Name), text(g.MemberOf), badge(g.State).withDetail(g.Error), at(g.ChangedAt))
	}
	p.add(newCard("Credentials", t))
	return nil
}
