package planning

import "muster.internal/api"

func (s *Service) Loop() *planLoop { return s.loop }

func (s *Service) SetReport(r api.PlanReport) { s.loop.setReport(r) }

var LoopInput = (*planLoop).buildInput
