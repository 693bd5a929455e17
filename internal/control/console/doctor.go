package console

func doctorPage(r *request) (*page, error) {
	p := r.sectionPage()
	p.add(paragraph("These are checks of the control plane itself. To check your connection too, run muster doctor."))
	p.Static = true
	d, err := r.api.Diagnose(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(empty{Title: "No check has run"}, "Check", "Status", "Finding", "Next step")
	for _, c := range d.Checks {
		t.add(c.Name, mono(c.Name), badge(c.Status), text(sentenceCase(c.Message)), text(sentenceCase(c.Next)))
	}
	return p.add(newCard("", t)), nil
}
