"""The helpers, pytest plugins and programs that several folders of tests share."""
