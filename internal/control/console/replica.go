package console

import "time"

func replicasPage(r *request) (*page, error) {
	p := r.sectionPage()
	all, err := r.api.Replicas(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(
		empty{Title: "No replica has reported"},
		"Replica", "Status", "Address", "Version", "Clock offset", "Started", "Last report",
	)
	for _, x := range all {
		name := text(x.Host)
		if x.Answering {
			name = name.withDetail("serves this page")
		}
		offset := time.Duration(x.ClockOffsetMillis) * time.Millisecond
		t.add(
			x.ID,
			name,
			badge(string(x.Status)),
			mono(x.URL),
			text(x.Version),
			text(offset.String()),
			at(x.StartedAt),
			at(x.LastSeen),
		)
	}
	return p.add(newCard("", t)), nil
}
