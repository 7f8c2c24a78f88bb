"""The restart policy, a pure core: ``core`` decides, ``budgets`` counts, and ``interface`` has events and effects."""
