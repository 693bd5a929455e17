package status

func (s *Service) Cache() *statusCache { return s.cache }
