package apply

import (
	"strings"

	"muster.internal/api"
)

// splitBudget returns the two objects that describe b, with every field set.
func splitBudget(b api.Budget) (api.BudgetConfiguration, api.MaintenanceConfiguration) {
	limits := api.BudgetConfiguration{
		MaxUnavailable: &b.MaxUnavailable, Domain: &b.Domain, MinHealthySeconds: &b.MinHealthySeconds, MaxFaulty: &b.MaxFaulty,
	}
	schedule := api.MaintenanceConfiguration{Windows: []string{}, PatchSelector: &b.PatchSelector, PatchNoReboot: &b.PatchNoReboot}
	for _, w := range b.Windows {
		schedule.Windows = append(schedule.Windows, api.MaintenanceWindows{w}.String())
	}
	return limits, schedule
}

// applyBudget sets the limits and the maintenance schedule that the request gives.
func (a *application) applyBudget() error {
	if limits := a.request.Budget; limits != nil {
		_, _, err := a.planning.ChangeBudget(a.t, api.BudgetChange{
			MaxUnavailable: limits.MaxUnavailable, Domain: limits.Domain, MinHealthySeconds: limits.MinHealthySeconds, MaxFaulty: limits.MaxFaulty,
		})
		if err := a.invalid.Collect(string(api.ObjectBudget), err); err != nil {
			return err
		}
	}
	schedule := a.request.Maintenance
	if schedule == nil {
		return nil
	}
	change := api.BudgetChange{PatchSelector: schedule.PatchSelector, PatchNoReboot: schedule.PatchNoReboot}
	if schedule.Windows != nil {
		windows, err := api.ParseMaintenanceWindows(strings.Join(schedule.Windows, ";"))
		if err != nil {
			a.invalid.Addf("maintenance.windows", "%v", err)
			return nil
		}
		change.Windows = &windows
	}
	var err error
	_, a.patch, err = a.planning.ChangeBudget(a.t, change)
	return a.invalid.Collect(string(api.ObjectMaintenance), err)
}
