"""General-purpose data structures that keep pauses short and memory use low in a large catalog."""
