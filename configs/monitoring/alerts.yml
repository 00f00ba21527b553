# Alert rules for Prometheus: list this file under rule_files. They assume the scrape job is named "atoll".
groups:
  - name: atoll
    rules:
      - alert: AtollStopped
        expr: atoll_health{state="stopped"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: nothing is merged"
          description: "The reason is the first line of the dashboard and of `atoll watch`."
      - alert: AtollSiteMissing
        expr: atoll_sites_missing > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} of the run's sites are missing"
          description: "The dashboard and `atoll watch` say which ones and why. If a site won't come back: atoll remove RUN SITE"
      - alert: AtollDegraded
        expr: (atoll_health{state="degraded"} == 1) unless on (instance) (atoll_sites_missing > 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }}: the run needs attention"
          description: "The reason is the first line of the dashboard and of `atoll watch`."
      - alert: AtollSyncerSilent
        expr: up{job="atoll"} == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }}: the syncer doesn't answer"
          description: "Learners keep training. Start the syncer again with the same command."
